apiVersion: v2
name: kong
description: For tests. Takes the values in deploy/helm/kong, and treats a container as Kong's own chart does
version: 0.0.0
