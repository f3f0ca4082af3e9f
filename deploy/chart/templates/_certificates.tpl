{{/* Return the certificates in a field of a Secret, as a JSON list of base64-encoded DER. */}}
{{- define "distributed-systems.certificates" -}}
{{- $certificates := list }}
{{- range regexFindAll "BEGINCERTIFICATE-----[^-]+" (regexReplaceAll "\\s" (b64dec .) "") -1 }}
  {{- $certificates = append $certificates (trimPrefix "BEGINCERTIFICATE-----" .) }}
{{- end }}
{{- toJson $certificates }}
{{- end }}

{{/* Return a string that identifies the set of certificates in ca.crt. The argument is a Secret's data. */}}
{{- define "distributed-systems.authorities" -}}
{{- include "distributed-systems.certificates" (get . "ca.crt") | fromJsonArray | uniq | sortAlpha | join "," }}
{{- end }}
