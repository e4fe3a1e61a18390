version: 2
updates:
  # The test modules import the main module, so one pull request updates them together.
  - package-ecosystem: gomod
    directories:
      - /
      - /test/bench
      - /test/bench/etcdserver
      - /test/bench/etcdtool
      - /test/bench/etcdutl
      - /test/bench/natsserver
      - /test/compat/consul
      - /test/compat/etcd
      - /test/compat/etcd/common
      - /test/compat/etcd/robustness
      - /test/compat/kubernetes
      - /test/compat/opentelemetry
      - /test/compat/versitygw
      - /test/compat/zookeeper
      - /test/e2e/deploy/testdata/manifests
    schedule:
      interval: weekly
    groups:
      # Each version needs a review of the private parts that the store uses; see store/bboltversion.go.
      bbolt:
        patterns: [go.etcd.io/bbolt]
      go:
        patterns: ["*"]
        exclude-patterns: [go.etcd.io/bbolt]
    ignore:
      # It needs a version of go-metrics that raft-boltdb does not build with.
      - dependency-name: github.com/hashicorp/raft
        versions: [">= 1.8.0"]

  - package-ecosystem: npm
    directories: [/client/typescript, /examples/typescript, /test/bench/drainworker]
    schedule:
      interval: weekly
    groups:
      npm:
        patterns: ["*"]
    ignore:
      # The types are those of the oldest supported Node.js.
      - dependency-name: "@types/node"
        update-types: ["version-update:semver-major"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: weekly
    groups:
      actions:
        patterns: ["*"]
