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
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "aklight.container" -}}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The resources of a component, and the beginning of its list of variables. The argument is the component's values. */}}
{{- define "aklight.settings" -}}
resources: {{ toJson .resources }}
{{- with .envSecret }}
envFrom: [{ secretRef: { name: {{ quote . }} } }]
{{- end }}
env:
{{- range $name, $value := .env }}
  - { name: {{ quote $name }}, value: {{ ternary (toString (int64 $value)) (toString $value) (kindIs "float64" $value) | quote }} }
{{- end }}
{{- end }}

{{- define "aklight.secretVolume" -}}
- name: secret
  secret:
    secretName: {{ .Values.existingSecret | default (printf "%s-secret" .Release.Name) | quote }}
    defaultMode: 0440
{{- end }}

{{/* An init container that derives a client's key, so that the client itself does not see the cluster's secret. The argument
is a list of the root context and the key's name. */}}
{{- define "aklight.keyContainer" -}}
- name: key
  image: {{ (first .).Values.image | quote }}
  {{- include "aklight.container" (first .) | nindent 2 }}
  command: [aklight, secret, client-keys, /app/keys, --cluster-secret-file=/app/secret/cluster.secret]
  volumeMounts:
    - { name: secret, mountPath: /app/secret, readOnly: true }
    - { name: other-keys, mountPath: /app/keys }
    - { name: key, mountPath: /app/keys/{{ last . }} }
{{- end }}

{{- define "aklight.keyVolumes" -}}
{{ include "aklight.secretVolume" . }}
- { name: key, emptyDir: { medium: Memory } }
- { name: other-keys, emptyDir: { medium: Memory } }
{{- end }}
