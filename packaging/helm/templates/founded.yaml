{{- /*
Servers that have all lost their volumes look like new ones. So once a server is ready, a job records in the ConfigMap that
the cluster exists. The chart never renders that key, so an upgrade can't remove it.
*/}}
{{- $name := include "pontoon.name" . }}

{{- define "pontoon.foundedPod" -}}
{{- $name := include "pontoon.name" . -}}
metadata:
  labels:
    {{- include "pontoon.labels" . | nindent 4 }}
    app.kubernetes.io/component: founded
spec:
  {{- mergeOverwrite (include "pontoon.pod" . | fromYaml) (dict "automountServiceAccountToken" true) | toYaml | nindent 2 }}
  serviceAccountName: {{ $name }}-founded
  restartPolicy: OnFailure
  initContainers:
    - name: wait
      image: {{ .Values.kubectlImage }}
      command: [kubectl, wait, statefulset/{{ $name }}, "--for=jsonpath={.status.readyReplicas}", --timeout=24h]
      {{- include "pontoon.securityContext" . | nindent 6 }}
  containers:
    - name: record
      image: {{ .Values.kubectlImage }}
      command: [kubectl, patch, configmap/{{ $name }}, --patch, '{"data": {"no-new-cluster": "true"}}']
      {{- include "pontoon.securityContext" . | nindent 6 }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  # Jobs are immutable, so the name changes with the settings.
  name: {{ $name }}-founded-{{ include "pontoon.foundedPod" . | sha256sum | trunc 8 }}
  labels:
    {{- include "pontoon.labels" . | nindent 4 }}
    app.kubernetes.io/component: founded
spec:
  backoffLimit: 1000000
  template: {{- include "pontoon.foundedPod" . | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-founded
  labels: {{- include "pontoon.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-founded
  labels: {{- include "pontoon.labels" . | nindent 4 }}
rules:
  - { apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}], verbs: [get, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-founded
  labels: {{- include "pontoon.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-founded }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-founded, namespace: {{ .Release.Namespace }} }
