apiVersion: v2
name: a3
description: A cluster of a3.store, a distributed key-value store
version: 0.14.0
appVersion: 0.14.0
kubeVersion: ">=1.27.0-0"
