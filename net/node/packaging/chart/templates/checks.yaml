{{- /* Refuses values that cannot work together. It renders nothing. */ -}}
{{- $v := .Values -}}
{{- $name := include "ringcache.name" . -}}
{{- $pods := include "ringcache.pods" . | int -}}
{{- $isCluster := include "ringcache.isCluster" . -}}
{{- $replicas := int $v.cluster.replicas -}}

{{- /* All subcharts of a release share this dictionary. */ -}}
{{- with get .Release (print "ringcache/" $name) }}
  {{- fail (printf "the subcharts %s and %s would both be the cache %s: give one a fullnameOverride" . $.Chart.Name $name) }}
{{- end }}
{{- $_ := set .Release (print "ringcache/" $name) .Chart.Name }}

{{- if not $v.image.repository }}
  {{- fail "image.repository is required: build the image, and name it there (docs/kubernetes.md)" }}
{{- end }}
{{- if gt (mul $v.maxItemMemory 2) (int64 (include "ringcache.recordMebibytes" .)) }}
  {{- fail "maxItemMemory may be at most half of allocatedMemory" }}
{{- end }}
{{- range toStrings $v.extraArgs }}
  {{- if regexMatch "^(-[mtpleUs]|--(memory-limit|threads|port|listen|memory-file|udp-port|unix-socket|http|cluster|advertise|replication-port)(=|$))" . }}
    {{- fail (printf "extraArgs has %s, but the chart decides the memory, the workers and the addresses: use its values" .) }}
  {{- end }}
{{- end }}

{{- /* After `kubectl delete --cascade=orphan`, only the pods tell what runs. */ -}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $first := lookup "v1" "Pod" .Release.Namespace (print $name "-0") }}
{{- with dig "spec" "template" "spec" $first.spec $set }}
  {{- $present := regexMatch `"--cluster[="]` (toJson .containers) | ternary "cluster" "standalone" }}
  {{- if ne $present $v.architecture }}
    {{- fail (printf "architecture is %s, but the pods of %s run as %s, and would lose their records. Install a second release, and copy them (docs/kubernetes.md)" $v.architecture $name $present) }}
  {{- end }}
  {{- $hashing := regexFind `--client-hashing=[a-z-]+","--client-servers=\$` (toJson .containers) | trimPrefix "--client-hashing=" | regexFind "[a-z-]+" }}
  {{- if and $isCluster (ne $hashing ($v.cluster.clientHashing | default "")) }}
    {{- fail (printf "cluster.clientHashing must stay %q: install a second release, and copy the records (docs/kubernetes.md)" $hashing) }}
  {{- end }}
{{- end }}
{{- /* The release of a parent chart may have several caches. */ -}}
{{- if and .Release.IsUpgrade .Chart.IsRoot (not $set) }}
  {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
    {{- $isOwn := dig "annotations" "meta.helm.sh/release-name" "" .metadata | eq $.Release.Name }}
    {{- if and $isOwn (eq (first .spec.template.spec.containers).name "ringcached") }}
      {{- fail (printf "fullnameOverride would replace the pods of %s by empty ones" .metadata.name) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- if $isCluster }}
  {{- if and $pods (le $pods $replicas) }}
    {{- fail (printf "replicaCount is %d, but cluster.replicas %d needs at least %d pods. For a single node, set architecture to standalone" $pods $replicas (add1 $replicas)) }}
  {{- end }}
  {{- if gt (int $v.cluster.minReplicas) $replicas }}
    {{- fail "cluster.minReplicas may be at most cluster.replicas" }}
  {{- end }}
  {{- if and (eq $v.cluster.replicationMode "semi-sync") (not $replicas) }}
    {{- fail "cluster.replicationMode semi-sync needs cluster.replicas of 1 or more" }}
  {{- end }}
  {{- if not $v.persistence.enabled }}
    {{- fail "a cluster needs persistence.enabled: if most pods lose their votes together, it cannot fail over" }}
  {{- end }}
{{- else }}
  {{- if gt $pods 1 }}
    {{- fail "replicaCount above 1 needs the architecture cluster: separate nodes behind one Service would return old values" }}
  {{- end }}
  {{- range $value, $isSet := dict "proxy.enabled" $v.proxy.enabled "cluster.zones" $v.cluster.zones "cluster.settings" $v.cluster.settings }}
    {{- if $isSet }}{{ fail (printf "%s needs the architecture cluster" $value) }}{{ end }}
  {{- end }}
  {{- if and $v.tls.nodesSecretName (not (include "ringcache.replicates" .)) }}
    {{- fail "tls.nodesSecretName needs a cluster, backups or the bridge. For clients, set tls.secretName" }}
  {{- end }}
{{- end }}

{{- with int $v.cluster.zones }}
  {{- if and $pods (gt . $pods) }}
    {{- fail (printf "cluster.zones is %d, but replicaCount only %d" . $pods) }}
  {{- end }}
  {{- if not (or $v.cluster.hasZoneLabels (semverCompare ">=1.35.0-0" $.Capabilities.KubeVersion.Version)) }}
    {{- fail "cluster.zones needs Kubernetes 1.35, which gives each pod the zone of its node. If your pods get that label otherwise, set cluster.hasZoneLabels" }}
  {{- end }}
  {{- $machines := list }}
  {{- if $v.cluster.checkZones }}{{ $machines = (lookup "v1" "Node" "" "").items }}{{ end }}
  {{- $zones := list }}
  {{- range $machines }}
    {{- $zones = get (.metadata.labels | default dict) "topology.kubernetes.io/zone" | append $zones | compact | uniq }}
  {{- end }}
  {{- if and $machines (lt (len $zones) .) }}
    {{- fail (printf "cluster.zones is %d, but the nodes of Kubernetes have only these zones: %v" . $zones) }}
  {{- end }}
{{- end }}

{{- /* The memory file, and the flash file with its index, each with some room. */ -}}
{{- $disk := 16 }}
{{- if $v.warmRestart.enabled }}{{ $disk = add $disk (div (mul (include "ringcache.recordMebibytes" .) 11) 10) }}{{ end }}
{{- if $v.flash.enabled }}{{ $disk = add $disk (div (mul (include "ringcache.mebibytes" $v.flash.size) 11) 10) }}{{ end }}
{{- if and $v.warmRestart.enabled (not $v.persistence.enabled) }}
  {{- fail "warmRestart.enabled needs persistence.enabled" }}
{{- end }}
{{- $size := include "ringcache.mebibytes" $v.persistence.size }}
{{- if and $v.persistence.enabled (lt (int64 $size) (int64 $disk)) }}
  {{- fail (printf "persistence.size is %s, but the votes, warmRestart and flash.size need %dMi" $v.persistence.size $disk) }}
{{- end }}
{{- with $set.spec }}
  {{- $present := "" }}
  {{- range .volumeClaimTemplates }}
    {{- $present = print (include "ringcache.mebibytes" .spec.resources.requests.storage) " " (.spec.storageClassName | default "") }}
  {{- end }}
  {{- if ne $present ($v.persistence.enabled | ternary (print $size " " (include "ringcache.storageClass" $)) "") }}
    {{- fail (printf "Kubernetes cannot change the persistence of a StatefulSet. Enlarge the claims, and run `kubectl delete statefulset %s --cascade=orphan`, which keeps the pods running. Then repeat this command (docs/kubernetes.md)" $name) }}
  {{- end }}
{{- end }}

{{- if and $v.auth.sasl (not $v.auth.usersSecret) }}
  {{- fail "auth.sasl needs auth.usersSecret" }}
{{- end }}
{{- if and $v.tls.requireClientCertificates (not $v.tls.secretName) }}
  {{- fail "tls.requireClientCertificates needs tls.secretName" }}
{{- end }}
{{- if and $v.metrics.serviceMonitor.enabled (or $v.auth.usersSecret $v.auth.pageSecret) (not $v.metrics.serviceMonitor.endpoint.basicAuth) }}
  {{- fail "with auth.usersSecret or auth.pageSecret, /metrics needs a login: set metrics.serviceMonitor.endpoint.basicAuth" }}
{{- end }}
{{- $needsHttps := or $v.tls.requireClientCertificates (and $v.tls.secretName $v.auth.usersSecret) }}
{{- if and $v.metrics.serviceMonitor.enabled $needsHttps (not $v.metrics.serviceMonitor.endpoint.tlsConfig) }}
  {{- fail "with these values of tls, /metrics needs HTTPS: set scheme and tlsConfig in metrics.serviceMonitor.endpoint" }}
{{- end }}

{{- if and (or $v.bridge.enabled $v.backup.enabled) (not $v.bridge.image.repository) }}
  {{- fail "bridge.image.repository is required for the bridge and for backups" }}
{{- end }}
{{- if and $v.bridge.enabled (not $v.bridge.config) }}
  {{- fail "bridge.enabled needs a pipeline in bridge.config" }}
{{- end }}
{{- if and $v.backup.enabled (eq (empty $v.backup.url) (empty $v.backup.existingClaim)) }}
  {{- fail "backup.enabled needs either backup.url or backup.existingClaim" }}
{{- end }}
{{- if and $v.backup.enabled $v.backup.url (not $v.backup.envFromSecret) }}
  {{- fail "backup.url needs the keys of the store in backup.envFromSecret" }}
{{- end }}
