apiVersion: v2
name: pontoon
description: Replicated key-value store that speaks the Redis protocol and never loses an acknowledged write
version: 0.4.0
appVersion: 0.4.0
# Sidecar containers are enabled by default from Kubernetes 1.29.
kubeVersion: ">=1.29.0-0"
