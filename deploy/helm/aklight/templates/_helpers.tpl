{{/* The labels of a component. The argument is a list of the root context and the component's name. */}}
{{- define "aklight.labels" -}}
app.kubernetes.io/name: aklight
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The domain below which each broker's pod has a name. */}}
{{- define "aklight.domain" -}}
{{ .Release.Name }}-brokers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "aklight.peers" -}}
{{- range $index, $id := .Values.brokers.ids -}}
{{ if $index }},{{ end }}{{ int $id }}@{{ $.Release.Name }}-broker-{{ $index }}.{{ include "aklight.domain" $ }}:7090
{{- end }}
{{- end }}

{{/* Clients name at most the first three brokers, so that they are not restarted when the cluster grows. */}}
{{- define "aklight.brokers" -}}
{{- range $index := until (int (min 3 (len .Values.brokers.ids))) -}}
{{ if $index }},{{ end }}{{ $.Release.Name }}-broker-{{ $index }}.{{ include "aklight.domain" $ }}:7000
{{- end }}
{{- end }}

{{/* A pod's labels and annotations. The arguments are `root`, the `component`'s name, its `values`, and optionally the
chart's own `annotations`. */}}
{{- define "aklight.podMetadata" -}}
{{- $labels := include "aklight.labels" (list .root .component) | fromYaml }}
{{- range $name, $_ := .values.podLabels }}
{{- if hasKey $labels $name }}
{{- fail (printf "the chart selects pods by the label %s: remove it from podLabels" $name) }}
{{- end }}
{{- end -}}
labels: {{- merge $labels (.values.podLabels | default dict) | toYaml | nindent 2 }}
{{- with merge (.annotations | default dict) (.values.podAnnotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The fields that all pods have. The arguments are `root`, the `component`'s name and its `values`. */}}
{{- define "aklight.pod" -}}
# The variables of a service that is called aklight would be taken for settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $field, $value := pick .values "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- with .values.topologySpreadConstraints }}
{{- $selector := dict "matchLabels" (include "aklight.labels" (list $.root $.component) | fromYaml) }}
topologySpreadConstraints:
  {{- range $constraint := . }}
  {{- if hasKey $constraint "labelSelector" }}
  - {{ toJson $constraint }}
  {{- else }}
  - {{ set (deepCopy $constraint) "labelSelector" $selector | toJson }}
  {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers have. The arguments are `root`, the component's `values`, and optionally an `image`.
An init container gets the resources of its component. That satisfies a quota, and does not raise the pod's requests,
because the two containers never run together. */}}
{{- define "aklight.container" -}}
{{- $image := .image | default .root.Values.image -}}
image: {{ printf "%s:%s" $image.repository ($image.tag | default .root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ .root.Values.imagePullPolicy }}
{{- with .values.resources }}
resources: {{ toJson . }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* A container's variables. The arguments are the component's `values`, and the chart's own `variables` in YAML. Those
come first, so that the user's can refer to them as $(NAME). */}}
{{- define "aklight.env" -}}
env:
  {{- .variables | nindent 2 }}
  {{- range $variable := fromYamlArray .variables }}
  {{- if hasKey ($.values.env | default dict) $variable.name }}
  {{- fail (printf "the chart sets the variable %s itself: remove it from env" $variable.name) }}
  {{- end }}
  {{- end }}
  {{- range $name, $value := .values.env }}
  - name: {{ quote $name }}
    {{- if kindIs "map" $value }}
    valueFrom: {{ toJson $value.valueFrom }}
    {{- else if kindIs "float64" $value }}
    value: {{ int64 $value | quote }}
    {{- else }}
    value: {{ quote $value }}
    {{- end }}
  {{- end }}
{{- with .values.envSecret }}
envFrom: [{ secretRef: { name: {{ quote . }} } }]
{{- end }}
{{- end }}

{{- define "aklight.missingSecret" -}}
existingSecret is not set. It names the Secret with the cluster's secret. For a new cluster, create one:

  kubectl create namespace {{ .Release.Namespace }}
  openssl rand -base64 32 | kubectl create secret generic {{ .Release.Name }}-secret -n {{ .Release.Namespace }} --from-file=cluster.secret=/dev/stdin

Then add --set existingSecret={{ .Release.Name }}-secret. A cluster that already has data needs the secret that it had before.
{{- end }}

{{/* The chart does not create the secret. Argo CD and `helm template` cannot look up an existing one, so each rendering
would replace it, and with it every key. */}}
{{- define "aklight.secretVolume" -}}
- name: secret
  secret:
    secretName: {{ required (include "aklight.missingSecret" .) .Values.existingSecret | quote }}
    defaultMode: 0440
{{- end }}

{{/* An init container that derives a client's key, so that the client itself does not see the cluster's secret. The
arguments are `root`, the `component`'s name and its `values`. */}}
{{- define "aklight.keyContainer" -}}
- name: key
  {{- include "aklight.container" . | nindent 2 }}
  command: [aklight, secret, client-keys, /app/keys, --cluster-secret-file=/app/secret/cluster.secret]
  volumeMounts:
    - { name: secret, mountPath: /app/secret, readOnly: true }
    - { name: other-keys, mountPath: /app/keys }
    - { name: key, mountPath: /app/keys/{{ .component }} }
{{- end }}

{{- define "aklight.keyVolumes" -}}
{{ include "aklight.secretVolume" . }}
- { name: key, emptyDir: { medium: Memory } }
- { name: other-keys, emptyDir: { medium: Memory } }
{{- end }}
