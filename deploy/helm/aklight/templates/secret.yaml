{{- if not .Values.existingSecret }}
{{- $name := printf "%s-secret" .Release.Name }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "aklight.labels" (list . "broker") | nindent 4 }}
  # The volumes outlive the release, and their keys and encrypted settings need this secret.
  annotations: { helm.sh/resource-policy: keep }
data:
  cluster.secret: {{ if $existing }}{{ index $existing.data "cluster.secret" }}{{ else }}{{ randBytes 32 | b64enc }}{{ end }}
{{- end }}
