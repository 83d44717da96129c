{{- $host := required "set publicHost: the name by which agents reach the coordinator" .Values.publicHost }}
{{- $port := ternary 443 (int .Values.port) .Values.ingress.enabled }}
{{- if gt (int .Values.replicas) 1 }}
{{- if not (and .Values.database.url .Values.blobs.location .Values.tls.secret) }}
{{- fail "several replicas need database.url, blobs.location and tls.secret" }}
{{- end }}
{{- end }}
{{- $image := print .Values.image.repository ":" (toString .Values.image.tag) }}
{{- $latest := hasSuffix ":latest" $image }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- /* A StatefulSet replaces its pods one by one, but an old release must not use a database that a new one migrates. */}}
{{- $pods := dig "status" "replicas" 0 $installed | int }}
{{- if and $pods (int .Values.replicas) (gt (max $pods .Values.replicas) 1) }}
{{- if or $latest (ne $image (first $installed.spec.template.spec.containers).image) }}
{{- fail (printf "stop all coordinators before their image may change: upgrade with --set replicas=0, wait until the %d pods have ended, and upgrade with --set replicas=%d" $pods (int .Values.replicas)) }}
{{- end }}
{{- end }}
{{- $names := dict "app.kubernetes.io/name" "murmur-coordinator" "app.kubernetes.io/instance" .Release.Name }}
{{- $labels := toJson $names }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations:  # a change replaces the pod
        murmur/revision: {{ ternary .Release.Revision 0 $latest | quote }}
    spec:
      enableServiceLinks: false  # variables such as MURMUR_PORT would be taken for settings
      automountServiceAccountToken: false
      {{- with .Values.image.pullSecret }}
      imagePullSecrets: [{name: {{ . | quote }}}]
      {{- end }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
        {{- if lt $port 1024 }}
        sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}]
        {{- end }}
      containers:
        - name: coordinator
          image: {{ $image | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy | default (ternary "Always" "IfNotPresent" $latest) }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          ports: [{name: https, containerPort: {{ $port }}}]
          env:
            - {name: MURMUR_PUBLIC_HOST, value: {{ $host | quote }}}
            - {name: MURMUR_PORT, value: {{ $port | quote }}}
            {{- with .Values.database.url }}
            - {name: MURMUR_DATABASE, value: {{ . | quote }}}
            {{- end }}
            {{- with .Values.database.secret }}
            - name: MURMUR_DATABASE_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ . }}, key: password}}
            {{- end }}
            {{- with .Values.blobs.location }}
            - {name: MURMUR_BLOBS, value: {{ . | quote }}}
            {{- end }}
            {{- if .Values.tls.secret }}
            - {name: MURMUR_TLS_CERT, value: /tls/tls.crt}
            - {name: MURMUR_TLS_KEY, value: /tls/tls.key}
            {{- end }}
            {{- range $name, $value := .Values.settings }}
            - {name: {{ $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
            {{- end }}
          {{- with compact (list .Values.blobs.secret .Values.settingsSecret) }}
          envFrom:
            {{- range . }}
            - secretRef: {name: {{ . | quote }}}
            {{- end }}
          {{- end }}
          startupProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 5
            failureThreshold: 120  # a migration may take minutes
          livenessProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            # A single replica stays reachable when it has trouble: its dashboard shows the cause.
            httpGet: {path: /healthz{{ if gt (int .Values.replicas) 1 }}/ready{{ end }}, port: https, scheme: HTTPS}
            timeoutSeconds: 10
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
            {{- if .Values.tls.secret }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 1Gi}}
        {{- with .Values.tls.secret }}
        - {name: tls, secret: {secretName: {{ . }}, defaultMode: 0440}}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
spec:
  type: {{ ternary "ClusterIP" .Values.service.type .Values.ingress.enabled }}
  selector: {{ $labels }}
  ports: [{name: https, port: {{ $port }}, targetPort: https}]
{{- if .Values.ingress.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
  annotations:
    {{- if not .Values.tls.secret }}
    nginx.ingress.kubernetes.io/ssl-passthrough: "true"
    {{- end }}
    {{- with .Values.ingress.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  ingressClassName: {{ .Values.ingress.className }}
  {{- with .Values.tls.secret }}
  tls: [{hosts: [{{ $host }}], secretName: {{ . }}}]
  {{- end }}
  rules:
    - host: {{ $host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ .Release.Name }}, port: {name: https}}}
{{- end }}
