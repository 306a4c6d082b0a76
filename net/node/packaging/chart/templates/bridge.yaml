{{- if .Values.bridge.enabled -}}
{{- $name := print (include "ringcache.name" .) "-bridge" -}}
{{- $label := include "ringcache.labels" (list . "-bridge") -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
data:
  bridge.toml: |
    state = "/var/lib/ringcache/bridge"
    http = "${POD_IP}:9150"
    {{- .Values.bridge.config | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $label }}
spec:
  clusterIP: None
  selector: {{ $label }}
  ports:
    - { name: http, port: 9150 }
---
# A StatefulSet, because two bridges must never share their checkpoints.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  serviceName: {{ $name }}
  # Otherwise a pod with a wrong configuration would never be replaced.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $label }}
  template:
    metadata:
      {{- include "ringcache.podMetadata" (list . "-bridge") | nindent 6 }}
    spec:
      {{- include "ringcache.podSpec" . | nindent 6 }}
      {{- pick .Values "nodeSelector" "tolerations" | toYaml | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: bridge
          image: {{ include "ringcache.bridgeImage" . }}
          {{- include "ringcache.container" (list . nil) | nindent 10 }}
          args: [run, /etc/bridge/bridge.toml{{ if eq (toString .Values.logFormat) "json" }}, --log-format=json{{ end }}]
          env:
            {{- include "ringcache.namespaceVariable" . | nindent 12 }}
            - name: POD_IP
              valueFrom:
                fieldRef: { fieldPath: status.podIP }
            - name: RINGCACHE_SERVER
              value: {{ include "ringcache.name" . }}.{{ include "ringcache.domain" . }}:{{ .Values.service.ports.memcached }}
            - name: RINGCACHE_NODES
              value: {{ include "ringcache.nodes" . }}
            - name: RINGCACHE_SECRET_FILE
              value: /etc/secrets/{{ include "ringcache.secret" . }}/secret
          {{- with .Values.bridge.envFromSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          ports:
            - { name: http, containerPort: 9150 }
          resources:
            {{- toYaml .Values.bridge.resources | nindent 12 }}
          readinessProbe:
            httpGet: { path: /health, port: http }
            periodSeconds: 2
          volumeMounts:
            - { name: state, mountPath: /var/lib/ringcache }
            - { name: config, mountPath: /etc/bridge, readOnly: true }
            {{- include "ringcache.secretMounts" . | nindent 12 }}
      volumes:
        - name: config
          configMap: { name: {{ $name }} }
        {{- include "ringcache.secretVolumes" . | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with include "ringcache.storageClass" . }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: 1Gi }
{{- end }}
