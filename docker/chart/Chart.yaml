apiVersion: v2
name: meshlb
description: A controller for Ingress objects and the Gateway API that keeps sessions with their pods
type: application
kubeVersion: ">=1.25.0-0"
keywords: [ingress, gateway-api, sticky-sessions]
# docker/manifests copies both versions from meshlb/version.py.
version: 0.12.0-dev0
appVersion: 0.12.0.dev0
