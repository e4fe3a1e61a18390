# shellcheck shell=bash disable=SC2016,SC2034
# The steps of .ci/run and "make long". Each has a name, the tools that scripts/tools.sh installs for it, and a script.
# A background_step does not depend on real time, and uses the CPU time that the others leave idle. An idle_step waits
# until those are done.

# Steps for every commit. Their random tests have pinned seeds. The background step starts when its package is compiled.
every_commit lint-scripts 'shellcheck actionlint' 'make lint-scripts'
every_commit proto-check proto 'make proto-check'
every_commit proto-breaking proto 'make proto-breaking'
every_commit test '' 'SEEDS=1 make test'
every_commit test-sim '' 'SEEDS=1 make test-sim' background_step
every_commit swarm '' 'SEEDS=2 VIRTUAL=3m TWICE=1 make swarm'
every_commit lint lint 'make lint'
every_commit test-core '' 'SEEDS=1 make test-core'
every_commit upgrade '' 'SEEDS=1 make test-upgrade'
every_commit languages languages 'SEEDS=1 make test-languages'

# A long step also names its inputs, as git pathspecs. Its result holds until its script, the Go version, these files or
# the common ones change. The common inputs are the Go product, the harness and the build.
common_inputs=(
	go.mod go.sum Makefile scripts cmd client fsm internal lock proto server shard store docs/alerts.go docs/operations/alerts.md
	test/harness test/integration/sim test/integration/etcdapi
	':!*_test.go' ':!*/testdata/*' ':!client/python' ':!client/typescript'
)
go_files='*.go *go.mod *go.sum'
# For steps that look for faults in the code alone. The step test-all checks the pages.
code='. :!*.md :!docs/*.png :!docs/*.svg'
manual='README.md docs/using docs/operations docs/compatibility'

# Steps that --all adds. They draw fresh seeds.
long swarm-search '' test/integration/sim 'make swarm SHORT= REACH=800' background_step
long simulator '' 'test/integration/sim docs/using/latency.md' 'make test-sim SHORT=' background_step
# This cluster outlives the retention of history and dedupe records.
long swarm-retention '' test/integration/sim \
	'FEATURES=registers,counters,lists,watches,leases,network-faults,process-faults,clock-faults make swarm LIFE=12m VIRTUAL=12m' background_step

long mod-tidy '' "$go_files" 'status=0
	for dir in . test/bench test/compat/{etcd,etcd/common,etcd/robustness,consul,zookeeper,kubernetes,opentelemetry,versitygw}; do
		go -C "$dir" mod tidy -diff || { echo "not tidy: $dir"; status=1; }
	done
	exit $status'
long static-binaries '' go.mod 'make build; for binary in bin/kvd bin/kvctl; do go version -m $binary | grep CGO_ENABLED=0 >/dev/null; done'
long demo '' scripts/demo.sh 'make demo'
long model 'cc spin' test/model 'make model'
long vet-darwin '' "$go_files" 'make vet-darwin'
long unprivileged iproute "$code" 'make test-unprivileged'
long browser browser 'test/e2e/browser docs/operations/security.md' 'make test-browser'
long recipes languages "test/e2e/languages client/python client/typescript examples $manual" 'make test-recipes'
long bench '' 'test/bench client/python client/typescript' 'go -C test/bench test -tags invariants -timeout 5m ./...'
long opentelemetry '' 'test/compat/opentelemetry docs/using/go-client.md' 'cd test/compat/opentelemetry; go vet .; go test -tags invariants -timeout 5m .'
long s3 '' test/compat/versitygw 'go -C test/compat/versitygw vet .; make s3-suite'
etcd='test/compat/etcd test/bench/etcdserver cmd/kvctl/internal/etcdfile/testdata'
long etcd-client '' "$etcd" 'cd test/compat/etcd; go vet -tags reference ./...; go test -tags invariants -timeout 5m ./...'
long etcd-common '' "$etcd" 'go -C test/compat/etcd/common vet ./...; make etcd-common'
long etcd-robustness '' "$etcd" 'go -C test/compat/etcd/robustness vet .; make etcd-robustness'
long etcd-differential '' "$etcd" 'make etcd-suite'
long consul '' test/compat/consul 'go -C test/compat/consul vet ./...; make consul-suite'
long deploy 'engine haproxy helm' . 'make test-deploy SHORT='
long patroni patroni 'test/compat/patroni docs/compatibility/migrating-from-etcd.md' 'make test-patroni SHORT='
long zookeeper zookeeper test/compat/zookeeper 'go -C test/compat/zookeeper vet ./...; make zookeeper-suite SHORT='
long zookeeper-apps zookeeper-apps test/compat/zookeeper 'make zookeeper-apps'
long chart 'helm kubectl kubernetes' 'test/e2e/chart test/e2e/deploy/testdata test/compat/kubernetes deploy' 'make test-chart'
long kubernetes-suite '' test/compat/kubernetes 'go -C test/compat/kubernetes vet .; make kubernetes-suite'
# The API servers compare their caches with kvd every 5 minutes.
long kubernetes '' test/compat/kubernetes 'make kubernetes DURATION=6m'
long soak '' test/e2e/faults 'make soak SHORT= DURATION=5m'
long planted-bugs '' "$code" 'make planted-bugs'
# Other steps run the simulator and the skipped tests.
long test-all promtool . 'make test-all SHORT= EXCEPT=./test/integration/sim TEST_ARGS="-skip \"^Test(Faults|RollingUpgrade)\b\""'
long race cc "$code" 'make race'

long slow-nodes '' test/bench 'make slow-nodes' idle_step
long memory '' test/e2e/memory 'make test-memory SHORT=' idle_step
long ageing '' test/integration/ageing 'make ageing DURATION=10m' idle_step
