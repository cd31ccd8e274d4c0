{{- $name := include "zabfs.name" . }}
# GKE admits pods of these priority classes only in a namespace with such a quota.
apiVersion: v1
kind: ResourceQuota
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ $name }}-critical-pods
spec:
  hard: {pods: 1G}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
{{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
---
# Manifests that were rendered without the API server have not been compared with what is installed.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ include "zabfs.globalName" . }}-fixed
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }} }
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, deployments]
        resourceNames: [{{ $name }}-server, {{ $name }}-controller]
  variables:
    - {name: old, expression: "oldObject.metadata.?annotations[?'zabfs/fixed'].orValue('')"}
    - {name: new, expression: "object.metadata.?annotations[?'zabfs/fixed'].orValue('')"}
  validations:
    - expression: "variables.old == '' || variables.new == '' || variables.old == variables.new"
      messageExpression: "'these values cannot be changed from ' + variables.old"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ include "zabfs.globalName" . }}-fixed
spec:
  policyName: {{ include "zabfs.globalName" . }}-fixed
  validationActions: [Deny]
{{- end }}
