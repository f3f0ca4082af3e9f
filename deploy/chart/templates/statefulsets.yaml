{{- range $workload := include "distributed-systems.workloads" . | fromYamlArray }}
{{- $arguments := list $ $workload }}
{{- $prefix := .command | upper | replace "-" "_" }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "distributed-systems.labels" $arguments | nindent 4 }}
  {{- with .shrinkTo }}
  annotations:
    distributed-systems/shrink-to: {{ quote . }}
  {{- end }}
spec:
  replicas: {{ .replicas }}
  serviceName: {{ .name }}-pods
  # A node is ready only with its peers, so starting the pods one at a time would never finish.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "distributed-systems.labels" $arguments | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $labels := include "distributed-systems.labels" $arguments | fromYaml }}
        {{- merge $labels ($.Values.podLabels | default dict) | toYaml | nindent 8 }}
      {{- with $.Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- with include "distributed-systems.serviceAccountName" $ }}
      serviceAccountName: {{ quote . }}
      # Kubernetes copies the name to this deprecated field and back. Unless Helm owns both fields, a
      # rollback therefore keeps the name, although it deletes the account.
      serviceAccount: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add $.Values.safeToStopTimeoutSeconds 30 }}
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
        # Setting the ownership at each start could make a node treat its directory as a copy.
        fsGroupChangePolicy: OnRootMismatch
        {{- $ids := $.Values.podSecurityContext | default dict }}
        {{- range $field, $id := omit $ids "enabled" }}
        {{- if and $id (dig "enabled" true $ids) }}
        {{ $field }}: {{ int64 $id }}
        {{- end }}
        {{- end }}
      affinity:
        podAntiAffinity:
          {{- $selector := dict "matchLabels" (include "distributed-systems.serviceLabels" $arguments | fromYaml) | toJson }}
          {{- if eq $.Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {{ $selector }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector: {{ $selector }}
            {{- end }}
      {{- with $.Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with $.Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $.Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $.Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      containers:
        - name: {{ .component }}
          image: {{ $.Values.image.registry }}/{{ .command }}:{{ $.Values.image.tag }}
          imagePullPolicy: {{ ternary "Never" "IfNotPresent" (eq $.Values.image.registry "localhost") }}
          args:
            {{- include "distributed-systems.args" $arguments | trim | nindent 12 }}
          {{- if or .credentialsSecret .extraEnv }}
          env:
            {{- if .credentialsSecret }}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: DATA_DIR
              value: /data/{{ .dataDirectory }}
            # These variables let `kubectl exec` run the service's command without any options.
            - name: {{ $prefix }}_URL
              value: https://$(POD_NAME).{{ .domain }}:8000
            - name: {{ $prefix }}_CA
              value: /tls/ca.crt
            - name: {{ $prefix }}_TOKEN
              valueFrom:
                secretKeyRef: {name: {{ quote .credentialsSecret }}, key: admin.token, optional: true}
            {{- end }}
            {{- with .extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
          {{- if .credentialsSecret }}
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    {{- include "distributed-systems.preStop" $arguments | nindent 20 }}
          {{- end }}
          ports:
            - {name: https, containerPort: 8000}
          # A node verifies all of its data when it starts, for which it gets 15 minutes.
          startupProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 450
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          # A failover makes all nodes unready for a moment, which must not empty the Service.
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 5
          resources:
            {{- toYaml .resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- $mountPaths := list }}
            {{- range .extraVolumeMounts }}
              {{- $mountPaths = append $mountPaths (clean .mountPath) }}
            {{- end }}
            {{- if not (has "/tmp" $mountPaths) }}
            # With an emptyDir, `kubectl drain` and autoscalers would refuse to evict the pod.
            - {name: data, mountPath: /tmp, subPath: .tmp}
            {{- end }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- if .credentialsSecret }}
            - {name: credentials, mountPath: /credentials, readOnly: true}
            {{- end }}
            {{- with .extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      # The store rejects a key file that every user can read. 288 is the mode 0440.
      volumes:
        - name: tls
          secret: {secretName: {{ quote .tlsSecret }}, defaultMode: 288}
        {{- with .credentialsSecret }}
        - name: credentials
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
        {{- with .extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .storage }}}
{{- end }}
