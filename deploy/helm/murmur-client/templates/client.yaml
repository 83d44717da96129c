{{- $name := required "set name: the client's name, as in its invitation" .Values.name }}
{{- $secret := .Values.join.secret | default (printf "%s-join" .Release.Name) }}
{{- if not .Values.join.secret }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
stringData:
  join: {{ required "set join.secret or join.value: the invitation" .Values.join.value | quote }}
---
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: &labels
    app.kubernetes.io/name: murmur-client
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: 1  # a client has one agent
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      enableServiceLinks: false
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
      containers:
        - name: agent
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          env:
            - {name: MURMUR_CLIENT_NAME, value: {{ $name | quote }}}
            - name: MURMUR_CLIENT_JOIN
              valueFrom: {secretKeyRef: {name: {{ $secret }}, key: join, optional: true}}  # only for the first start
            {{- range $key, $value := .Values.settings }}
            - {name: MURMUR_CLIENT_{{ $key }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
            {{- end }}
          startupProbe:
            exec: {command: [murmur, client, health]}
            periodSeconds: 10
            timeoutSeconds: 20
            failureThreshold: 30
          livenessProbe:
            exec: {command: [murmur, client, health]}
            periodSeconds: 60
            timeoutSeconds: 20
          {{- with .Values.settingsSecret }}
          envFrom: [{secretRef: {name: {{ . | quote }}}}]
          {{- end }}
          {{- $gpus := dict "limits" (dict "nvidia.com/gpu" .Values.gpus) }}
          resources: {{ merge (empty .Values.gpus | ternary dict $gpus) .Values.resources | toJson }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: site, mountPath: /site, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: site
          {{- .Values.data | default (dict "persistentVolumeClaim" (dict "claimName" "murmur-site")) | toYaml | nindent 10 }}
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: {{ .Values.sharedMemory }}}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
