apiVersion: v2
name: murmur-coordinator
description: The coordinator of a Murmur federation
type: application
version: 0.8.0
appVersion: 0.8.0
