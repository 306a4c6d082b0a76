{{/*
The MiB that a pod needs: the result of `ringcached --memory-needed` for its flags, without
extraArgs. The sum is that of net/node/src/budget.rs. The arguments are the chart, and whether the
pod is a proxy. With allocatedMemory auto, it is the least with which the pod starts.
*/}}
{{- define "ringcache.memoryNeeded" -}}
{{- $chart := index . 0 -}}
{{- $isProxy := index . 1 -}}
{{- $v := $chart.Values -}}
{{- $own := $isProxy | ternary $v.proxy $v -}}
{{- $mib := 1048576 -}}
{{- $memory := mul (int $own.allocatedMemory | default (mul 2 $v.maxItemMemory)) $mib -}}
{{- $item := mul $v.maxItemMemory $mib -}}
{{- $queue := div (div $memory 128) $own.threads | max (div $mib 2) | min (mul 4 $mib) -}}
{{- $buffers := div $memory 32 | max (mul 4 $mib) -}}
{{- $isCluster := include "ringcache.isCluster" $chart -}}
{{- $worker := add $mib (mul 2 $queue) -}}
{{- $node := add $memory (min $buffers (mul 24 $mib)) (div $memory 64) (mul 8 $mib) (mul 2 $buffers) -}}
{{- $node = add $node (mul $v.connectionLimit (empty $v.tls.secretName | ternary 4096 12288)) -}}
{{- if $isCluster }}{{ $worker = add $worker (mul 3 (max $queue $item)) }}{{ end -}}
{{- if not $isProxy -}}
  {{- if include "ringcache.replicates" $chart }}{{ $worker = add $worker (mul 2 (max $queue $item)) }}{{ end -}}
  {{- if $isCluster }}{{ $node = add $node (max (mul 2 $mib $own.threads) (div $memory 64)) }}{{ end -}}
  {{- if $v.flash.enabled -}}
    {{- $reads := div (div $memory $own.threads) 8 | min (mul 16 $mib) -}}
    {{- $worker = add $worker (max (mul 4 $mib) $item) (mul 3 $reads) -}}
  {{- end -}}
  {{- if $v.warmRestart.enabled }}{{ $node = add $node (div $memory 60) }}{{ end -}}
  {{- if ($v.compression).enabled -}}
    {{- /* With auto, a node also starts without the room to compress long values. */ -}}
    {{- $longest := empty (int $own.allocatedMemory) | ternary $mib (min $item (mul 4 $mib)) -}}
    {{- $worker = add $worker (mul 3 $longest) -}}
    {{- $node = add $node (mul 4 $mib) -}}
  {{- end -}}
  {{- if or $isCluster $v.flash.enabled ($v.compression).enabled -}}
    {{- $node = add $node (div $memory 32 | max (mul 16 $mib) | min (div $memory 4)) -}}
  {{- end -}}
{{- end -}}
{{- div (add $node (mul $own.threads $worker) (sub $mib 1)) $mib -}}
{{- end -}}

{{/* The most MiB of records that a node can have. */}}
{{- define "ringcache.recordMebibytes" -}}
{{- int .Values.allocatedMemory | default (include "ringcache.mebibytes" (((.Values.resources).limits).memory | default "1Gi")) -}}
{{- end -}}

{{/* The resources of a node or proxy, with the arguments of ringcache.memoryNeeded. */}}
{{- define "ringcache.resources" -}}
{{- $path := index . 1 | ternary "proxy." "" -}}
{{- $values := index . 1 | ternary (index . 0).Values.proxy (index . 0).Values -}}
{{- $records := int $values.allocatedMemory -}}
{{- $requests := ($values.resources).requests | default dict | deepCopy -}}
{{- $limits := ($values.resources).limits | default dict | deepCopy -}}
{{- if $records -}}
  {{- $needed := include "ringcache.memoryNeeded" . | int64 -}}
  {{- $usual := max $needed (include "ringcache.mebibytes" ($requests.memory | default "0")) -}}
  {{- $limits = merge $limits (dict "memory" (print $usual "Mi")) -}}
  {{- /* Version 0.4.0 accepts this limit, so an upgrade must too. The node warns if it is too low. */ -}}
  {{- $accepted := max (div (mul $records 12) 10) (add $records 32) -}}
  {{- if dig "flash" "enabled" false (pick $values "flash") }}{{ $accepted = add $accepted (mul 52 $values.threads) }}{{ end -}}
  {{- if lt (include "ringcache.mebibytes" $limits.memory | int64) (min $needed $accepted) -}}
    {{- fail (printf "%sresources.limits.memory is %s, but %sallocatedMemory %d needs %dMi" $path $limits.memory $path $records $needed) -}}
  {{- end -}}
{{- else if not $limits.memory -}}
  {{- fail (printf "%sallocatedMemory auto needs %sresources.limits.memory" $path $path) -}}
{{- else if lt (include "ringcache.mebibytes" $limits.memory | int64) (include "ringcache.memoryNeeded" . | int64) -}}
  {{- fail (printf "%sresources.limits.memory is %s, but threads, connectionLimit and maxItemMemory need %sMi" $path $limits.memory (include "ringcache.memoryNeeded" .)) -}}
{{- end -}}
{{- $requests = merge $requests (dict "memory" $limits.memory "cpu" ($limits.cpu | default $values.threads | toString)) -}}
{{- dict "requests" $requests "limits" $limits | toYaml -}}
{{- end -}}
