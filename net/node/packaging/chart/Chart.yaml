apiVersion: v2
name: ringcache
description: A distributed cache that every memcached client uses unchanged
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.30.0-0"
keywords: [memcached, cache]
