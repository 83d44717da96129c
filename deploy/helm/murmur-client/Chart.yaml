apiVersion: v2
name: murmur-client
description: The agent of an organization in a Murmur federation
type: application
version: 0.8.0
appVersion: 0.8.0
