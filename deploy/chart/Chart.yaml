apiVersion: v2
name: distributed-systems
description: A Raft lock manager, a message queue, a coherent cache and a secure store. Experimental.
type: application
version: 0.3.0
# The policy that refuses a reduction of the replicas needs this version.
kubeVersion: ">=1.30.0-0"
