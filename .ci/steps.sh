# shellcheck shell=bash disable=SC2016
# The steps of .ci/run and "make long". Each has a name, the tools that scripts/tools.sh installs for it, and a script.

# Steps for every commit. Their random tests repeat the schedules that the last commit passed. The background step does
# not depend on real time, and uses the CPU time that the others leave idle. It starts when its package is compiled.
every_commit lint-scripts 'shellcheck actionlint' 'make lint-scripts'
every_commit proto-check proto 'make proto-check'
every_commit proto-breaking proto 'make proto-breaking'
every_commit lint lint 'make lint'
every_commit test '' 'SEEDS=1 make test'
every_commit swarm '' 'SEEDS=2 VIRTUAL=10m go test -tags invariants -short -timeout 40m -run "^TestFaults$" ./test/integration/sim' background_step
every_commit test-core '' 'SEEDS=1 make test-core'
every_commit upgrade '' 'SEEDS=1 make test-upgrade'
every_commit languages languages 'SEEDS=1 make test-languages'

# Steps that --all adds, roughly from the shortest to the longest. They draw fresh seeds, and take up to about two hours.
long mod-tidy '' 'status=0
	for dir in . test/bench test/compat/{etcd,etcd/common,etcd/robustness,consul,zookeeper,kubernetes,opentelemetry,versitygw}; do
		go -C "$dir" mod tidy -diff || { echo "not tidy: $dir"; status=1; }
	done
	exit $status'
long static-binaries '' 'make build; for binary in bin/kvd bin/kvctl; do go version -m $binary | grep CGO_ENABLED=0 >/dev/null; done'
long demo '' 'make demo'
long model 'cc spin' 'make model'
long vet-darwin '' 'make vet-darwin'
long unprivileged iproute 'make test-unprivileged'
long browser browser 'make test-browser'
long recipes languages 'make test-recipes'
long bench '' 'go -C test/bench test -tags invariants -timeout 5m ./...'
long opentelemetry '' 'cd test/compat/opentelemetry; go vet .; go test -tags invariants -timeout 5m .'
long s3 '' 'go -C test/compat/versitygw vet .; make s3-suite'
long etcd-client '' 'cd test/compat/etcd; go vet -tags reference ./...; go test -tags invariants -timeout 5m ./...'
long etcd-common '' 'go -C test/compat/etcd/common vet ./...; make etcd-common'
long etcd-robustness '' 'go -C test/compat/etcd/robustness vet .; make etcd-robustness'
long consul '' 'go -C test/compat/consul vet ./...; make consul-suite'
long deploy 'engine haproxy helm' 'make test-deploy SHORT='
long patroni patroni 'make test-patroni SHORT='
long slow-nodes '' 'make slow-nodes'
# This cluster outlives the retention of history and dedupe records.
long swarm-retention '' 'LIFE=12m VIRTUAL=12m FEATURES=registers,counters,lists,watches,leases,network-faults,process-faults,clock-faults \
	go test -tags invariants -short -timeout 40m -run "^TestFaults$" ./test/integration/sim'
long zookeeper zookeeper 'go -C test/compat/zookeeper vet ./...; make zookeeper-suite SHORT='
long zookeeper-apps zookeeper-apps 'make zookeeper-apps'
long chart 'helm kubectl kubernetes' 'make test-chart'
long etcd-differential '' 'make etcd-suite'
long ageing '' 'make ageing'
long memory '' 'make test-memory SHORT='
long kubernetes-suite '' 'go -C test/compat/kubernetes vet .; make kubernetes-suite'
long kubernetes '' 'make kubernetes'
long planted-bugs '' 'make planted-bugs'
long swarm-search '' 'make swarm SHORT='
long soak '' 'make soak SHORT='
# The two steps above run the skipped tests for longer.
long test-all promtool 'make test-all SHORT= TEST_ARGS="-skip \"^Test(Faults|RollingUpgrade)\b\""'
long race cc 'make race SHORT='
