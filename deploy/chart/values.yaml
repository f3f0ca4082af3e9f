# deploy/kubernetes.md explains how to install and operate this chart.

image:
  # The registry and path to which you have pushed the images, such as docker.io/ACCOUNT.
  # With "localhost", Kubernetes never pulls, so the images must be loaded on every machine.
  registry: localhost
  # Quote a tag that looks like a number, or pass it with --set-string.
  tag: local
  # The names of Secrets with the registry's credentials.
  pullSecrets: []

# The class of the volumes. If it is empty, Kubernetes uses its default class. It cannot change.
storageClass: ""
# The DNS domain of the Kubernetes cluster. It is part of the nodes' addresses, so it cannot change.
clusterDomain: cluster.local

# With "required", two pods of one service never share a machine, so the cluster needs as many
# machines as the largest service has pods. For a trial on fewer, use "preferred". One machine can
# then hold every copy of a write.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
podSecurityContext:
  # Set this to false if your platform assigns the IDs, as OpenShift does. Null omits a single ID,
  # but Helm can lose a null in a parent chart and with --reset-then-reuse-values.
  enabled: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000

# The pods' service account. The nodes do not use the Kubernetes API, so its token is not mounted.
serviceAccount:
  create: false
  # If this is empty, the pods use RELEASE-nodes with `create`, and otherwise the default account.
  name: ""
  annotations: {}

# Accept connections only from a service's own pods and from `clients`. This needs a network plugin
# that enforces policies. Outgoing connections are not restricted.
networkPolicy:
  enabled: false
  # Entries of a NetworkPolicy's `from`, such as {podSelector: {matchLabels: {app: shop}}}. Include
  # Prometheus. If the list is empty, all pods in the release's namespace can connect.
  clients: []

# The longest time for which a terminating pod keeps running because it is not safe to stop. Lower
# it for a cache without backups or a store in strict mode, whose nodes are never safe to stop.
safeToStopTimeoutSeconds: 3600
# Reject `kubectl scale` and any other request that reduces a service's replicas. Installing this
# policy needs permissions for the whole Kubernetes cluster.
admissionPolicy: true
# Make `helm template` print new Secrets. Never set this in Argo CD, which would replace the
# existing Secrets at each sync. It has no effect on `helm install` and `helm upgrade`.
renderSecrets: false

# Both need the Prometheus Operator. Its selectors decide which labels they need.
serviceMonitor:
  enabled: false
  labels: {}
prometheusRule:
  enabled: false
  labels: {}

# The queue, the cache and the store have the same values as the lock manager, with the differences
# that their comments describe.
lock:
  enabled: true
  # From 3 to 5. Pods 0 to 2 bootstrap the cluster, and the others join it.
  replicas: 3
  # After removing members, set this to the new value of `replicas`, to confirm the reduction. If
  # you bypass this check and the admission policy, no data is lost, but the service can be
  # unavailable until you raise `replicas` again.
  shrinkTo: 0
  # The size of each pod's volume. Sizes and memory limits are in Mi, Gi or Ti, such as 1.5Gi.
  # Kubernetes does not let a StatefulSet change this. To enlarge the volumes, enlarge the claims,
  # delete the StatefulSet with --cascade=orphan, and then upgrade with the new size.
  storage: 2Gi
  # The lock manager has no memory limit of its own, and needs more memory for more locks.
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  # More flags for `serve`, such as "--log_format=json". They override the chart's own flags.
  extraArgs: []
  # More entries for the pod's `env`, `volumes` and `volumeMounts`, in the format of Kubernetes.
  # /tmp is a directory on the pod's volume, unless you mount another volume there.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  # The Service for clients. A generated certificate has no external names, so clients outside the
  # cluster need an `existingTlsSecret` with the name that they use.
  service:
    # ClusterIP, NodePort or LoadBalancer.
    type: ClusterIP
    annotations: {}
  # The name of your own Secret, in place of the generated RELEASE-SERVICE-tls. It has the keys
  # tls.crt, tls.key and ca.crt. The certificate is for server and client authentication, with the
  # names RELEASE-SERVICE and *.RELEASE-SERVICE-pods.NAMESPACE.svc.cluster.local. Other namespaces
  # also need RELEASE-SERVICE.NAMESPACE.svc, and `kubectl port-forward` needs localhost. A generated
  # certificate has all these names and lasts ten years. Its CA's key is discarded.
  existingTlsSecret: ""
  # The name of your own Secret, in place of the generated RELEASE-SERVICE-credentials. It has:
  #   tokens.json             The hashes of the tokens, as `token create` writes them. The store has
  #                           its own format, which secure-app-py/docs/operating.md describes.
  #   monitor.token           A token with the `read` right, or without roles in the store.
  #                           Terminating pods and Prometheus use it.
  #   admin.token, app.token  Optional tokens for `kubectl exec` and for applications.
  #   cluster.secret          The output of `openssl rand -base64 32`. The store has master.key
  #                           instead, with the same kind of content.
  existingCredentialsSecret: ""

queue:
  enabled: true
  # From 3 to 15.
  replicas: 3
  shrinkTo: 0
  storage: 8Gi
  # The memory limit must be at least 1Gi. An eighth of it becomes --memory_bytes.
  resources:
    requests: {cpu: 50m, memory: 256Mi}
    limits: {memory: 1Gi}
  extraArgs: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  service: {type: ClusterIP, annotations: {}}
  existingTlsSecret: ""
  existingCredentialsSecret: ""

cache:
  enabled: true
  # From 3 to 15. The cache pauses briefly for each pod that joins, so `memoize` may call a function
  # without the cache and log a warning.
  replicas: 3
  shrinkTo: 0
  storage: 2Gi
  # The memory limit must be at least 512Mi. An eighth of it becomes --capacity_bytes. A tenth of
  # it or an eighth of `storage`, whichever is less, becomes --store_bytes.
  resources:
    requests: {cpu: 50m, memory: 256Mi}
    limits: {memory: 2Gi}
  extraArgs: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  service: {type: ClusterIP, annotations: {}}
  existingTlsSecret: ""
  existingCredentialsSecret: ""

# The store always has two nodes and a witness, so it has neither `replicas` nor `shrinkTo`.
store:
  enabled: true
  # The volume also holds the audit log, which grows until you archive it.
  storage: 8Gi
  # The name of the data directory on the volumes of the nodes and the witness. Only a restore
  # changes it.
  dataDirectory: node
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 1Gi}
  extraArgs: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  service: {type: ClusterIP, annotations: {}}
  existingTlsSecret: ""
  existingCredentialsSecret: ""
  witness:
    storage: 1Gi
    resources:
      requests: {cpu: 10m, memory: 64Mi}
      limits: {memory: 256Mi}
    extraArgs: []
    extraEnv: []
    extraVolumes: []
    extraVolumeMounts: []
    # This replaces RELEASE-witness-tls. Set it if, and only if, the store has an
    # `existingTlsSecret`.
    existingTlsSecret: ""
