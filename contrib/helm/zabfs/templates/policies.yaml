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
---
# The DaemonSet deletes an outdated pod at once if its node is silent. The updater retires it instead.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ include "zabfs.globalName" . }}-mounters
spec:
  failurePolicy: Ignore
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }} }
    objectSelector:
      matchLabels: {app.kubernetes.io/name: zabfs, app.kubernetes.io/instance: {{ quote .Release.Name }} }
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}
  matchConditions:
    - name: by-the-daemon-set
      expression: "request.userInfo.username == 'system:serviceaccount:kube-system:daemon-set-controller'"
  variables:
    - {name: component, expression: "oldObject.metadata.labels['app.kubernetes.io/component']"}
    - {name: runs, expression: "oldObject.status.?containerStatuses.orValue([]).exists(one, has(one.state.running))"}
    - {name: isReady, expression: "oldObject.status.?conditions.orValue([]).exists(one, one.type == 'Ready' && one.status == 'True')"}
  validations:
    - expression: "!variables.runs || !(variables.component == 'retired-mounter' || (variables.component == 'mounter' && !variables.isReady))"
      message: this mounter may have mounts, so the updater retires it
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ include "zabfs.globalName" . }}-mounters
spec:
  policyName: {{ include "zabfs.globalName" . }}-mounters
  validationActions: [Deny]
{{- end }}
