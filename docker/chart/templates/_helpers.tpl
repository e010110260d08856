{{/* The name of all objects. It leaves room for suffixes, within the 63 characters of a label. */}}
{{- define "meshlb.name" -}}
{{- $own := ternary .Release.Name (print .Release.Name "-meshlb") (contains "meshlb" .Release.Name) }}
{{- $name := .Values.fullnameOverride | default $own }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,43}[a-z0-9])?$" $name) }}
{{- fail (printf "expected a name of up to 45 lower-case letters, digits and dashes that begins with a letter, got %q; set fullnameOverride" $name) }}
{{- end }}
{{- if ne (toYaml $name) $name }}
{{- fail (printf "expected a name that YAML reads as text, got %q; set another fullnameOverride" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{- define "meshlb.account" -}}
{{ .Values.serviceAccount.name | default (include "meshlb.name" .) }}
{{- end }}

{{- define "meshlb.secret" -}}
{{ .Values.existingSecret | default (include "meshlb.name" .) }}
{{- end }}

{{- define "meshlb.caSecret" -}}
{{ .Values.existingCaSecret | default (print (include "meshlb.name" .) "-ca") }}
{{- end }}

{{/* The sites of another controller's class may rely on a private address, or on its ConfigMap. */}}
{{- define "meshlb.serviceType" -}}
{{- if not (or .Values.controller.service.type .Values.controller.ingressClassResource.enabled) }}
{{- fail (printf "expected controller.service.type, because the class %s belongs to another controller, whose sites a new address could expose. Set it to ClusterIP for a trial, or to LoadBalancer or NodePort to publish all of them. An installed release keeps its address and its other values with `--reset-then-reuse-values --set controller.service.type=LoadBalancer`" (include "meshlb.ingressClass" .)) }}
{{- end }}
{{- .Values.controller.service.type | default "LoadBalancer" }}
{{- end }}

{{- define "meshlb.ingressClass" -}}
{{ .Values.controller.ingressClassResource.name | default .Values.controller.ingressClass }}
{{- end }}

{{/* NAMESPACE/NAME of the ConfigMap with ingress-nginx's keys. */}}
{{- define "meshlb.configMap" -}}
{{- if and .Values.controller.config .Values.controller.existingConfigMap }}
{{- fail "expected either controller.config or controller.existingConfigMap, got both; remove one" }}
{{- end }}
{{- .Values.controller.existingConfigMap | default (printf "%s/%s-controller" .Release.Namespace (include "meshlb.name" .)) }}
{{- end }}

{{/* Those fields of a dict that are not empty, each on a new line. Takes an indent and the dict. */}}
{{- define "meshlb.fields" -}}
{{- range $key, $value := last . }}
{{- if $value }}{{ dict $key $value | toYaml | nindent (first $) }}{{ end }}
{{- end }}
{{- end }}

{{/* An object's metadata. Takes `root`, and may take `name`, `labels`, `annotations` and `global`. */}}
{{- define "meshlb.metadata" -}}
{{- $own := dict "app.kubernetes.io/name" "meshlb" -}}
metadata:
  name: {{ .name | default (include "meshlb.name" .root) | toYaml }}
  {{- include "meshlb.fields" (list 2 (dict
    "namespace" (ternary "" .root.Release.Namespace (hasKey . "global"))
    "labels" (merge $own (.labels | default dict) .root.Values.commonLabels)
    "annotations" .annotations)) }}
{{- end }}

{{/* The fields that the pods of the nodes and of the Jobs have in common. */}}
{{- define "meshlb.pod" -}}
{{- include "meshlb.fields" (list 6 (dict
  "imagePullSecrets" .Values.imagePullSecrets
  "nodeSelector" .Values.controller.nodeSelector
  "priorityClassName" (.Values.controller.priorityClassName | default (include "meshlb.name" .))
  "tolerations" .Values.controller.tolerations
  "securityContext" .Values.controller.podSecurityContext)) }}
{{- end }}

{{/* The fields that their containers have in common. */}}
{{- define "meshlb.container" -}}
{{- $image := .Values.controller.image }}
{{- include "meshlb.fields" (list 10 (dict
  "image" (printf "%s:%s@%s" $image.repository ($image.tag | default .Chart.AppVersion) $image.digest | trimSuffix "@")
  "imagePullPolicy" $image.pullPolicy
  "securityContext" .Values.controller.containerSecurityContext)) }}
{{- end }}

{{/* Each release has its own, or two of them would serve each other's Gateways. */}}
{{- define "meshlb.controllerName" -}}
{{ print "meshlb.io/gateway/" (include "meshlb.name" .) | trimSuffix "/meshlb" }}
{{- end }}
