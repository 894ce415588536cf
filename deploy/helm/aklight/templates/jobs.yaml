{{- if .Values.jobs.workers }}
{{- range $role := list "server" "worker" }}
{{- with $ }}
{{- $labels := include "aklight.labels" (list . (print "jobs-" $role)) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-jobs-{{ $role }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ ternary 1 (int .Values.jobs.workers) (eq $role "server") }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "aklight.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      # Programs may leave processes behind, which the pod's first process then reaps.
      shareProcessNamespace: true
      initContainers:
        - name: key
          image: {{ .Values.image | quote }}
          {{- include "aklight.container" . | nindent 10 }}
          command: [aklight-jobs-keys, jobs-{{ $role }}]
          env:
            - { name: AKLIGHT_BROKERS, value: {{ include "aklight.brokers" . | quote }} }
            - { name: AKLIGHT_CLUSTER_SECRET_FILE, value: /app/secret/cluster.secret }
          volumeMounts:
            - { name: secret, mountPath: /app/secret, readOnly: true }
            - { name: key, mountPath: /app/keys/jobs-{{ $role }} }
      containers:
        - name: {{ $role }}
          image: {{ .Values.jobs.image | quote }}
          {{- include "aklight.container" . | nindent 10 }}
          command: [aklight-jobs, {{ $role }}]
          {{- include "aklight.settings" .Values.jobs | nindent 10 }}
            - { name: AKLIGHT_BROKERS, value: {{ include "aklight.brokers" . | quote }} }
            - { name: AKLIGHT_KEY_FILE, value: /app/key/key }
            - { name: AKLIGHT_CA, value: /app/key/ca.pem }
            {{- if eq $role "server" }}
            - { name: AKLIGHT_JOBS_LISTEN, value: "0.0.0.0:7060" }
            - { name: AKLIGHT_ADVERTISE, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            {{- end }}
          volumeMounts:
            - { name: key, mountPath: /app/key, readOnly: true }
            - { name: work, mountPath: /tmp }
      volumes:
        {{- include "aklight.secretVolume" . | nindent 8 }}
        - { name: key, emptyDir: { medium: Memory } }
        - { name: work, emptyDir: {} }
{{- end }}
{{- end }}
{{- end }}
