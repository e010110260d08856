{{- /*
A Job creates each Secret inside the cluster. A template could not: `helm template` cannot look up
what exists, so each sync of Argo CD would draw another secret, and split the nodes.

The Job is not a hook, so it also works with tools that know none. Kubernetes cannot change a Job,
so its name has a hash of its content.

The nodes hold their resources while they wait for the Secret. So the Job has their priority, or
they would preempt it, and it requests nothing, so that it fits on a machine which they have filled.
The zeros and the nodes' limits are spelled out because a ResourceQuota refuses pods without them.
*/}}
{{- define "meshlb.job" -}}
{{- $command := .command }}
{{- $secret := .secret }}
{{- with .root }}
{{- $resources := dict "requests" (dict "cpu" "0" "memory" "0") }}
{{- with pick ((.Values.controller.resources).limits | default dict) "cpu" "memory" }}
{{- $resources = set $resources "limits" . }}
{{- end -}}
spec:
  template:
    metadata:
      labels: {{- merge (dict "app" (print (include "meshlb.name" .) "-keygen")) .Values.commonLabels | toYaml | nindent 8 }}
    spec:
      restartPolicy: OnFailure
      serviceAccountName: {{ include "meshlb.name" . }}-keygen
      {{- include "meshlb.pod" . }}
      {{- with .Values.controller.affinity.nodeAffinity }}
      affinity: { nodeAffinity: {{ toJson . }} }
      {{- end }}
      containers:
        - name: {{ $command }}
          args: [meshlb, {{ $command }}, --kubernetes, {{ .Release.Namespace }}/{{ $secret }}]
          {{- include "meshlb.container" . }}
          {{- /* After `helm upgrade --reuse-values` `secretJob` may be missing. */}}
          resources: {{ (.Values.secretJob).resources | default $resources | toJson }}
{{- end }}
{{- end }}

{{- $jobs := dict }}
{{- if not .Values.existingSecret }}{{ $jobs = set $jobs "keygen" (include "meshlb.secret" .) }}{{ end }}
{{- if not .Values.existingCaSecret }}{{ $jobs = set $jobs "make-ca" (include "meshlb.caSecret" .) }}{{ end }}
{{- if and (hasKey $jobs "make-ca") (eq .Values.controller.image.tag "0.10.0") (not .Values.controller.image.digest) }}
{{- fail "expected a newer controller.image.tag than 0.10.0, which cannot make the CA that the pods wait for; set the tag of this chart's release, or existingCaSecret" }}
{{- end }}
{{- if $jobs }}
{{- if not (and .Values.rbac.create .Values.serviceAccount.create) }}
{{- fail "the Jobs that create the Secrets need rbac.create and serviceAccount.create; without them, set existingSecret and existingCaSecret, which values.yaml explains" }}
{{- end }}
{{- $name := print (include "meshlb.name" .) "-keygen" }}
apiVersion: v1
kind: ServiceAccount
{{ include "meshlb.metadata" (dict "root" . "name" $name) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "meshlb.metadata" (dict "root" . "name" $name) }}
rules:
  - { apiGroups: [""], resources: [secrets], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "meshlb.metadata" (dict "root" . "name" $name) }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ toYaml .Release.Namespace }} }
{{- range $command, $secret := $jobs }}
{{- $job := include "meshlb.job" (dict "root" $ "command" $command "secret" $secret) }}
---
apiVersion: batch/v1
kind: Job
{{ include "meshlb.metadata" (dict "root" $ "name" (printf "%s-%s-%s" (include "meshlb.name" $) $command (sha256sum $job | trunc 8))) }}
{{ $job }}
{{- end }}
{{- end }}
