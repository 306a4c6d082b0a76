{{- $name := include "ringcache.name" . -}}
{{- $label := include "ringcache.labels" (list . "") -}}
{{- $isCluster := include "ringcache.isCluster" . -}}
{{- $v := .Values -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $label }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ include "ringcache.pods" . }}
  # No pod of a new cluster is ready until all of them run.
  podManagementPolicy: Parallel
  updateStrategy: { type: RollingUpdate }
  minReadySeconds: {{ $v.minReadySeconds }}
  selector:
    matchLabels: {{ $label }}
  template:
    metadata:
      {{- include "ringcache.podMetadata" (list . "") | nindent 6 }}
    spec:
      {{- include "ringcache.podSpec" . | nindent 6 }}
      automountServiceAccountToken: {{ not (empty $isCluster) }}
      {{- if $isCluster }}
      serviceAccountName: {{ $name }}
      {{- end }}
      terminationGracePeriodSeconds: {{ $v.terminationGracePeriodSeconds }}
      {{- with $v.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $v.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if $v.affinity }}
      affinity:
        {{- toYaml $v.affinity | nindent 8 }}
      {{- else if eq $v.podAntiAffinityPreset "hard" }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: {{ $label }} }
      {{- else if $v.podAntiAffinityPreset }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: {{ $label }} }
      {{- end }}
      # A replica can only be in another zone than its primary if no zone has more than half of the pods.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          {{- if $v.cluster.zones }}
          minDomains: {{ $v.cluster.zones }}
          whenUnsatisfiable: DoNotSchedule
          {{- else }}
          whenUnsatisfiable: ScheduleAnyway
          {{- end }}
          labelSelector: { matchLabels: {{ $label }} }
      containers:
        - name: ringcached
          image: {{ include "ringcache.image" . }}
          {{- include "ringcache.container" (list . $v.seccompProfile) | nindent 10 }}
          args:
            {{- include "ringcache.serverFlags" (list . $v) | nindent 12 }}
            {{- if $isCluster }}
            - --advertise=$(POD_NAME).{{ include "ringcache.nodes" . }}
            - --cluster={{ include "ringcache.nodes" . }}
            - --cluster-size=$(CLUSTER_SIZE)
            - --machine=$(NODE_NAME)
            - --replicas={{ $v.cluster.replicas }}
            - --replication-mode={{ $v.cluster.replicationMode }}
            - --min-replicas={{ $v.cluster.minReplicas }}
            - --without-majority={{ $v.cluster.withoutMajority }}
            {{- with $v.cluster.clientHashing }}
            - --client-hashing={{ . }}
            - --client-servers=$(CLIENT_SERVERS)
            {{- end }}
            {{- range $setting, $value := $v.cluster.settings }}
            - {{ printf "--%s=%v" $setting (kindIs "string" $value | ternary $value (int64 $value)) | replace "$" "$$" | quote }}
            {{- end }}
            {{- else if include "ringcache.replicates" . }}
            - --replication-port=12211
            {{- end }}
            {{- if $v.warmRestart.enabled }}
            - --memory-file=/var/lib/ringcache/memory
            - --keep=always
            {{- end }}
            {{- if $v.flash.enabled }}
            - --extended=ext_path=/var/lib/ringcache/flash:{{ include "ringcache.mebibytes" $v.flash.size }}m
            {{- end }}
            {{- if ($v.compression).enabled }}
            - --compress
            {{- range $v.compression.except }}
            - {{ print "--compress-except=" . | replace "$" "$$" | quote }}
            {{- end }}
            {{- end }}
            {{- range $v.extraArgs }}
            - {{ kindIs "string" . | ternary . (int64 .) | quote }}
            {{- end }}
          env:
            {{- include "ringcache.serverVariables" . | nindent 12 }}
            {{- if $isCluster }}
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: NODE_NAME
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            - name: CLUSTER_SIZE
              valueFrom:
                configMapKeyRef: { name: {{ $name }}, key: cluster-size }
            {{- if $v.cluster.clientHashing }}
            - name: CLIENT_SERVERS
              valueFrom:
                configMapKeyRef: { name: {{ $name }}, key: client-servers }
            {{- end }}
            {{- else }}
            # For the notes with which a start recognizes outdated files.
            - { name: STATE_DIRECTORY, value: /var/lib/ringcache }
            {{- end }}
            {{- with $v.extraEnvVars }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: memcached, containerPort: 11211 }
            - { name: replication, containerPort: 12211 }
            - { name: http, containerPort: 9150 }
          resources:
            {{- include "ringcache.resources" (list . false) | nindent 12 }}
          {{- include "ringcache.probes" . | nindent 10 }}
          lifecycle:
            preStop:
              {{- if $isCluster }}
              # Waits until other pods have the records, at every kind of stop.
              exec:
                command: [ringctl, cluster, leave, --stateful-set={{ $name }}, --timeout={{ sub $v.terminationGracePeriodSeconds 120 }}]
              {{- else }}
              # The pod first leaves the Service.
              sleep: { seconds: 5 }
              {{- end }}
          volumeMounts:
            - { name: state, mountPath: /var/lib/ringcache }
            - { name: run, mountPath: /run/ringcached }
            {{- include "ringcache.secretMounts" . | nindent 12 }}
            {{- with $v.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: run
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        {{- if not $v.persistence.enabled }}
        - name: state
          emptyDir: {}
        {{- end }}
        {{- with $v.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- include "ringcache.secretVolumes" . | nindent 8 }}
  {{- if $v.persistence.enabled }}
  # Without records, old volumes would only make a new installation wait for the former voters.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ or $v.warmRestart.enabled (not $isCluster) | ternary "Retain" "Delete" }}
    whenScaled: Retain
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with include "ringcache.storageClass" . }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ $v.persistence.size }} }
  {{- end }}
