{{- $name := required "set name: the client's name, as in its invitation" .Values.name }}
{{- $secret := .Values.join.secret | default (printf "%s-join" .Release.Name) }}
{{- $image := print .Values.image.repository ":" (toString .Values.image.tag) }}
{{- $latest := hasSuffix ":latest" $image }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- /* Kubernetes applies fsGroup to the files of a volume unless the volume itself is readOnly; a mount's flag does not count. */}}
{{- $site := .Values.data | default (dict "persistentVolumeClaim" (dict "claimName" "murmur-site")) | deepCopy }}
{{- range $kind, $source := omit $site "hostPath" "configMap" "secret" "projected" "downwardAPI" "image" "emptyDir" "ephemeral" }}
{{- $_ := set $source "readOnly" true }}
{{- end }}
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
  # Only Parallel replaces a pod that never gets ready. Kubernetes refuses to change the policy later.
  podManagementPolicy: {{ dig "spec" "podManagementPolicy" "Parallel" $installed }}
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
      annotations:  # a change replaces the pod
        murmur/invitation: {{ sha256sum .Values.join.value | trunc 16 | quote }}
        murmur/revision: {{ ternary .Release.Revision 0 $latest | quote }}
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
        supplementalGroups: {{ .Values.dataGroups | default list | toJson }}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: agent
          image: {{ $image | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy | default (ternary "Always" "IfNotPresent" $latest) }}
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
          {{- toYaml $site | nindent 10 }}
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
