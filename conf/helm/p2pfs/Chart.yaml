apiVersion: v2
name: p2pfs
description: A replicated, content-addressed file store with an S3 gateway
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">= 1.25.0-0"
