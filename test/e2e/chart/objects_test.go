//go:build deploy

package chart

import (
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/release"
)

const allWorkloads = "--set=backup.enabled=true,mirror.enabled=true"

// testObjects: the API server accepts the chart, and both the chart and the plain manifests update the objects of each
// release in place. The chart does so only from the previous release, and explains the upgrade otherwise. No nodes run.
func testObjects(parent *namespace) {
	run := func(name string, test func(*namespace)) {
		parent.t.Run(name, func(t *testing.T) {
			n := parent.plane.newNamespace(t)
			n.hold(allNodes, true)
			test(n)
		})
	}

	run("install", func(n *namespace) {
		// The Prometheus Operator's kinds are not built in.
		n.deploy("--values=test/e2e/deploy/testdata/values.yaml", "--set=serviceMonitor.enabled=false")
		n.checkObject("statefulset/kvd", "--listen-zookeeper")
		n.checkRejected("--set=auth.enabled=true", "only to a new cluster")
		n.checkRejected("--set=replicas=1", "decommission")
		n.run("kubectl", "scale", "statefulset/kvd", "--replicas=1")
		n.deploy("--set=replicas=1")
		n.checkObject("statefulset/kvd", "--listen-zookeeper")
	})

	run("platform", func(n *namespace) {
		// The backup and restore pods stay pending, because the ConfigMap s3-ca is missing.
		n.deploy("--values=test/e2e/deploy/testdata/platform.yaml", "--set=serviceMonitor.enabled=false,prometheusRule.enabled=false")
		n.checkObject("statefulset/store", "csi.cert-manager.io")
	})

	run("reuse-values", func(n *namespace) {
		// The values of the first chart lack most of today's.
		n.run("helm", "install", "kvd", n.extract(oldCommit, chartDir), "--set=image.repository=kvd,image.tag=custom", allWorkloads)
		notes := n.run("helm", "upgrade", "kvd", chartDir, "--reuse-values", "--set=image.tag=next")
		n.checkObject("statefulset/kvd", "await-stop")
		if want := strings.Join(stopAllPods, " "); !strings.Contains(notes, want) {
			n.t.Errorf("notes = %s, want them to contain %s", notes, want)
		}
	})

	for _, r := range release.All[1:] { // the first release has no manifests
		commit := r.Commit
		run(commit+"/manifests", func(n *namespace) {
			n.upgradeFrom(commit, func() { n.run("kubectl", "apply", "--warnings-as-errors", "--filename=deploy/kubernetes") })
		})
		run(commit+"/chart", func(n *namespace) {
			if commit != release.Previous.Commit {
				n.run("kubectl", "apply", "--filename="+n.extract(commit, "deploy/kubernetes"))
				n.checkRejected("--take-ownership", strings.Join(stopAllPods, " "))
				return
			}
			n.upgradeFrom(commit, func() { n.deploy(allWorkloads, "--take-ownership", "--server-side=false") })
			n.deploy("--set=replicas=5")
			n.checkObject("configmap/kvd-peers", "kvd-4=")
		})
	}
}

func (n *namespace) checkObject(name, want string) {
	n.t.Helper()
	if got := n.run("kubectl", "get", name, "--output=jsonpath={.spec}{.data}"); !strings.Contains(got, want) {
		n.t.Errorf("%s = %s, want it to contain %s", name, got, want)
	}
}

func (n *namespace) checkRejected(flag, want string) {
	n.t.Helper()
	if _, err := n.try("helm", deployArgs(flag)...); err == nil || !strings.Contains(err.Error(), want) {
		n.t.Errorf("%s: got %v, want an error containing %q", flag, err, want)
	}
}

// upgradeFrom applies the manifests of a commit, calls upgrade, and checks that it did not replace any object.
func (n *namespace) upgradeFrom(commit string, upgrade func()) {
	n.t.Helper()
	const uids = "--output=jsonpath={.items[*].metadata.uid}"
	dir := n.extract(commit, "deploy/kubernetes")
	before := n.run("kubectl", "apply", "--filename="+dir, uids)

	upgrade()
	if after := n.run("kubectl", "get", "--filename="+dir, uids); after == "" || after != before {
		n.t.Errorf("UIDs after the upgrade = %q, want %q", after, before)
	}
	n.checkObject("statefulset/kvd", "--listen-etcd")
}
