apiVersion: v2
name: kctl
description: The members of kctl, a control plane for Kong Gateway plugins
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.23.0-0"
