{{- if and (include "ringcache.replicates" .) (not .Values.existingSecret) -}}
{{- $name := include "ringcache.name" . -}}
{{- $present := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict -}}
# The secret decides the slots of keys, so no rendering may change it, and it outlasts the volumes.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/resource-policy: keep
immutable: true
data:
  secret: {{ $present.secret | default (randAlphaNum 43 | b64enc) }}
{{- end }}
