//go:build deploy

package chart

import (
	"os"
	"strings"
	"time"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// chartUsers need a token in the Secret if auth.enabled is set.
var chartUsers = []string{"admin", "operator", "backup", "metrics"}

// testScale: changing replicas is enough, with or without retained volumes and by rollback, and restarts no other pod.
// By default, the chart generates the credentials, and the cluster is never open.
func testScale(n *namespace) {
	n.readSecret(n.deploy("--set=extraArgs={--shards=4}")) // with one shard, new nodes would get no data
	defer n.watchAnonymousAccess()()
	n.awaitNodes(3)
	original := n.runningNodes()
	load := n.startLoad()

	n.deploy("--set=replicas=6")
	n.awaitNodes(6)
	n.deploy("--set=replicas=3")
	n.awaitNodes(3)

	// The volumes of kvd-4 and kvd-5 are retained.
	n.run("kubectl", "delete", "pvc", "data-kvd-3")
	n.deploy("--set=replicas=6")
	n.awaitNodes(6)

	n.run("helm", "rollback", "kvd", "1")
	n.awaitNodes(3)
	n.run("helm", "rollback", "kvd", "2")
	n.awaitNodes(6)

	n.checkNotRestarted(original)
	n.checkWrites(load)
}

// testSingleNode: a cluster can shrink below its default replication factor, and regains it when it grows.
func testSingleNode(n *namespace) {
	// Argo CD runs the hook before anything else exists.
	hooks := n.run("helm", "template", "kvd", chartDir, "--set=image.repository=kvd,serviceAccount.create=true", "--show-only=templates/hooks.yaml")
	n.writeFile("hooks.yaml", hooks)
	n.run("kubectl", "create", "--filename="+n.dir+"/hooks.yaml")
	n.awaitJobs("--all")

	n.createSecret()
	n.deploy("--set=replicas=1,auth.enabled=false")
	n.awaitNodes(1)
	load := n.startLoad()
	n.deploy("--set=replicas=3")
	n.awaitNodes(3)
	n.run("helm", "rollback", "kvd", "1")
	n.awaitNodes(1)
	n.deploy("--set=replicas=3")
	n.awaitNodes(3)

	// The load fails unless all shards have three replicas again.
	n.run("kubectl", "delete", "pod", "kvd-0")
	n.awaitNodes(3)
	n.checkWrites(load)
}

// testManifests: the plain manifests generate credentials too, and keep them when they are applied again.
func testManifests(n *namespace) {
	const job = "--filename=deploy/kubernetes/secret.yaml"
	generate := func() {
		n.run("kubectl", "apply", job)
		n.awaitJobs("--selector=app=kvd-secret")
		n.run("kubectl", "delete", job)
	}
	manifest, err := os.ReadFile(repositoryRoot + "/deploy/kubernetes/kvd.yaml")
	noError(n.t, err)

	generate()
	n.readSecret(string(manifest))
	generate()
	n.awaitLog("kvd-secret", "kept the existing Secret")

	defer n.watchAnonymousAccess()()
	n.run("kubectl", "apply", "--filename=deploy/kubernetes/kvd.yaml")
	n.awaitNodes(3)
	n.run("kvctl", "put", "greeting", "hello")
}

func (n *namespace) awaitJobs(selector string) {
	n.t.Helper()
	n.run("kubectl", "wait", "job", selector, "--for=condition=Complete", "--timeout="+stepTimeout.String())
}

// testUpdateWithPodDown: the hook rejects the update. If it is forced, the next pod keeps running until the missing one
// is back. Uninstalling does not wait for a missing pod.
func testUpdateWithPodDown(n *namespace) {
	n.readSecret(n.deploy())
	n.awaitNodes(3)
	load := n.startLoad()

	n.hold("kvd-0", true)
	n.run("kubectl", "delete", "pod", "kvd-0")
	survivors := n.runningNodes()
	if _, err := n.try("helm", deployArgs("--set=image.tag=next")...); err == nil {
		n.t.Fatal("the update succeeded, want it to be rejected")
	}
	n.awaitLog("kvd-pre-upgrade", "set updates.allowUnready=true")
	n.checkNotRestarted(survivors)

	n.deploy("--set=image.tag=next,updates.allowUnready=true")
	n.awaitLog("kvd-2", "waiting: without kvd-2")
	time.Sleep(15 * time.Second) // nothing must happen, so there is no condition to wait for
	n.checkNotRestarted(survivors)

	// The documented repair: a deleted pod returns with the new template, ahead of its turn.
	n.run("kubectl", "delete", "pod", "kvd-0")
	n.hold("kvd-0", false)
	eventually(n.t, poll.True("kvd-0 runs", func() bool { return n.runningNodes()["kvd-0"] != nil }))
	n.checkImage("kvd-0", "next")
	n.awaitNodes(3)
	n.checkImage("kvd-1", "next")
	n.checkWrites(load)

	n.hold("kvd-0", true)
	n.run("kubectl", "delete", "pod", "kvd-0")
	n.run("helm", "uninstall", "kvd")
	const limit = 4 * time.Minute // a node that waits for the missing pod stops after five
	poll.Eventually(n.t, limit, time.Second, poll.True("all nodes stop", func() bool { return len(n.runningNodes()) == 0 }))
}

func (n *namespace) checkImage(pod, wantTag string) {
	n.t.Helper()
	if got := n.runningNodes()[pod].Spec.Containers[0].Image; !strings.HasSuffix(got, ":"+wantTag) {
		n.t.Errorf("%s runs %s, want the tag %s", pod, got, wantTag)
	}
}
