{{- if and (include "ringcache.replicates" .) (not .Values.existingSecret) -}}
{{- $name := include "ringcache.name" . -}}
{{- $present := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict -}}
# The secret decides the slots of keys, so it never changes, and it stays as long as the volumes do.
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
