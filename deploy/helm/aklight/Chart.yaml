apiVersion: v2
name: aklight
description: Live metrics, history, alerts and messaging in one program
type: application
version: 1.0.0
# The default tag of the images. This one is that of `docker build -t aklight .`; a released chart has its version here.
appVersion: latest
# The label apps.kubernetes.io/pod-index exists from this release on.
kubeVersion: ">=1.28.0-0"
