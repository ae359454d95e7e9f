apiVersion: v2
name: pontoon
description: Replicated key-value store that speaks the Redis protocol and never loses an acknowledged write
version: 0.1.0
appVersion: 0.1.0
# Sidecar containers are on by default since then.
kubeVersion: ">=1.29.0-0"
