image:
  repository: murmur-coordinator
  tag: latest  # better: a new tag for each image. With latest, every `helm upgrade` replaces the pod
  pullPolicy: ""  # empty: Always for latest, otherwise IfNotPresent
  pullSecret: ""  # for a private registry

# The name by which agents reach the coordinator. Required.
publicHost: ""
port: 8443

# More than one needs database.url, blobs.location and tls.secret. Set it to 0 before you change their image.
replicas: 1

database:
  url: ""  # for example postgresql://murmur@db.example/murmur; empty: SQLite in the volume
  secret: ""  # a secret whose key `password` has the password

blobs:
  location: ""  # for example s3://bucket/prefix; empty: in the volume
  secret: ""  # a secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and, if needed, AWS_REGION and AWS_ENDPOINT_URL

# A secret of type kubernetes.io/tls with a certificate that agents' machines trust. Empty: the coordinator's own CA.
# If it is from a private CA, commands in the pod need the setting SSL_CERT_FILE: /tls/ca.crt
tls:
  secret: ""

storage:
  size: 50Gi
  className: ""

service:
  type: LoadBalancer  # without an ingress, agents connect to it

# Needs tls.secret, or a controller that passes TLS through. Agents then connect to port 443.
ingress:
  enabled: false
  className: nginx
  # Models and updates arrive in pieces of up to 16 MiB. Long polls wait for up to 280 s.
  # Other controllers than ingress-nginx need annotations with the same meaning.
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
    nginx.ingress.kubernetes.io/proxy-body-size: 17m
    nginx.ingress.kubernetes.io/proxy-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-read-timeout: "300"
    nginx.ingress.kubernetes.io/proxy-send-timeout: "300"
    nginx.ingress.kubernetes.io/proxy-next-upstream: "off"

# Other settings as variables, for example MURMUR_SESSION_S: "3600"
# Behind a proxy: MURMUR_PUBLIC_URL, MURMUR_PROXY_CERTIFICATE and MURMUR_TRUSTED_PROXIES.
settings: {}
# A secret with more variables, such as MURMUR_SINKS and MURMUR_OIDC_SECRET. With database.url and tls.secret, it needs
# MURMUR_SECRET_KEY, or secrets in the database stay unencrypted.
settingsSecret: ""

resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 4Gi}
nodeSelector: {}
tolerations: []
