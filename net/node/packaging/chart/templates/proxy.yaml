{{- if .Values.proxy.enabled -}}
{{- $name := print (include "ringcache.name" .) "-proxy" -}}
{{- $label := include "ringcache.labels" (list . "-proxy") -}}
{{- /* The chart as the proxies see it: their own secret replaces that of the nodes. */ -}}
{{- $values := set (deepCopy .Values) "existingSecret" (.Values.proxy.existingSecret | default .Values.existingSecret) -}}
{{- $own := dict "Values" $values "Release" .Release -}}
# Leads each client to the proxy on its own machine.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $label }}
spec:
  internalTrafficPolicy: Local
  selector: {{ $label }}
  ports:
    - { name: memcached, port: {{ .Values.service.ports.memcached }}, targetPort: 11211, appProtocol: tcp }
    - { name: http, port: 9150 }
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
spec:
  # The clients of a machine have no other proxy, so the new one starts first.
  updateStrategy:
    rollingUpdate: { maxSurge: 25%, maxUnavailable: 0 }
  selector:
    matchLabels: {{ $label }}
  template:
    metadata:
      {{- include "ringcache.podMetadata" (list . "-proxy") | nindent 6 }}
    spec:
      {{- include "ringcache.podSpec" . | nindent 6 }}
      {{- pick .Values.proxy "nodeSelector" "tolerations" | toYaml | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: ringcached
          image: {{ include "ringcache.image" . }}
          {{- include "ringcache.container" (list . .Values.seccompProfile) | nindent 10 }}
          args:
            {{- include "ringcache.serverFlags" (list $own .Values.proxy) | nindent 12 }}
            - --proxy
            - --listen=*
            - --cluster={{ include "ringcache.nodes" . }}
          env:
            {{- include "ringcache.serverVariables" . | nindent 12 }}
          ports:
            - { name: memcached, containerPort: 11211 }
            - { name: http, containerPort: 9150 }
          resources:
            {{- include "ringcache.resources" (list . true) | nindent 12 }}
          {{- include "ringcache.probes" . | nindent 10 }}
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          volumeMounts:
            - { name: run, mountPath: /run/ringcached }
            {{- include "ringcache.secretMounts" $own | nindent 12 }}
      volumes:
        - name: run
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        {{- include "ringcache.secretVolumes" $own | nindent 8 }}
{{- end }}
