{{- /*
Refuse to stop pods that are still members. checks.yaml does that earlier, but `kubectl scale`,
`helm rollback` and Argo CD bypass it. Stopping all pods is allowed, because that loses nothing.
*/}}
{{- $names := list }}
{{- range include "distributed-systems.workloads" . | fromYamlArray }}
  {{- $names = append $names .name }}
{{- end }}
{{- if and .Values.admissionPolicy $names }}
{{- $name := printf "%s.%s.distributed-systems" .Release.Name .Release.Namespace }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: {{ toJson $names }}
  variables:
    # A request of `kubectl scale` omits the field if it is 0.
    - name: replicas
      expression: object.spec.?replicas.orValue(0)
  validations:
    - expression: >-
        variables.replicas == 0
        || variables.replicas >= oldObject.spec.?replicas.orValue(0)
        || object.metadata.?annotations[?"distributed-systems/shrink-to"].orValue("") == string(variables.replicas)
      message: >-
        Reducing the replicas would stop nodes that may still be members.
        Follow "Remove nodes" in deploy/kubernetes.md.
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
