//go:build deploy

package chart

import (
	"os"
	"regexp"
	"strings"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/proto/level"
)

// testUpgradeOpenCluster: a release of the previous chart without users upgrades under a load without credentials. With
// auth.enabled=false it stays open, also through a pod that is rebuilt.
func testUpgradeOpenCluster(n *namespace) {
	n.createSecret()
	n.run("helm", "install", "kvd", n.extract(release.Previous.Commit, chartDir), "--set=image.repository=kvd,image.tag="+releasedTag)
	n.awaitNodes(3)
	load := n.startLoad()

	n.run("helm", "upgrade", "kvd", chartDir, "--set=image.repository=kvd,auth.enabled=false", "--timeout="+stepTimeout.String())
	n.awaitNodes(3)
	n.checkImage("kvd-0", release.Version)

	n.run("kubectl", "delete", "pvc/data-kvd-0", "pod/kvd-0")
	n.awaitNodes(3)
	n.checkWrites(load)
}

// testUpgradeFromOldChart: the hook rejects a rolling update from an old release, and its instructions complete the upgrade.
func testUpgradeFromOldChart(n *namespace) {
	n.createSecret()
	n.run("helm", "install", "kvd", n.extract(oldCommit, chartDir), "--set=image.repository=kvd,image.tag="+oldTag)
	n.run("kubectl", "rollout", "status", "statefulset/kvd", "--timeout="+stepTimeout.String())
	n.runInPod("kvctl --ca /etc/kvd/cluster.crt put greeting hello")
	original := n.runningNodes()

	upgrade := []string{"upgrade", "kvd", chartDir, "--set=image.repository=kvd,auth.enabled=false", "--timeout=" + stepTimeout.String()}
	if _, err := n.try("helm", upgrade...); err == nil {
		n.t.Fatal("the rolling update has begun, want it to be rejected")
	}
	n.awaitLog("kvd-pre-upgrade", strings.Join(stopAllPods, " "))
	n.checkNotRestarted(original)

	n.run("kubectl", stopAllPods...)
	n.run("helm", upgrade...)
	n.awaitNodes(3)
	if got := n.run("kvctl", "get", "greeting"); strings.TrimSpace(got) != "hello" {
		n.t.Errorf("after the upgrade, the greeting is %q", got)
	}
}

var stopAllPods = []string{"delete", "service/kvd", "statefulset/kvd", "--cascade=foreground"}

// testUpgradeFromChart: a release of the previous chart, with authentication enabled by kvctl and with a backup, upgrades with its
// values unchanged, even if it has no token for the hooks. With one, a value finalizes the upgrade.
func testUpgradeFromChart(n *namespace) {
	n.createSecret()
	n.run("kubectl", "create", "configmap", "kvd-ca", "--from-file=ca.crt="+n.dir+"/cluster.crt")
	n.writeFile("values.yaml", "image: {repository: kvd}\nbackup: {enabled: true}\n")
	values := "--values=" + n.dir + "/values.yaml"
	n.run("helm", "install", "kvd", n.extract(release.Previous.Commit, chartDir), values, "--set=image.tag="+releasedTag)
	n.awaitNodes(3)

	n.writeFile("admin.token", n.addUserInPod("admin"))
	n.run("kvctl", "auth", "enable")
	n.writeFile("backup.env", "BACKUP=s3://backups/upgrade\nKEEP=1h\nAWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY=test\nAWS_REGION=test\n"+
		"AWS_EC2_METADATA_DISABLED=true\nAWS_ENDPOINT_URL=http://"+s3Addr+"\nKVCTL_TOKEN="+n.addUserInPod("backup"))
	n.run("kubectl", "create", "secret", "generic", "kvd-backup", "--from-env-file="+n.dir+"/backup.env")
	load := n.startLoad()

	n.run("helm", "upgrade", "kvd", chartDir, values)
	n.awaitNodes(3)
	n.checkImage("kvd-0", release.Version)
	n.checkLevel(level.Oldest)
	if got := n.run("kvctl", "check", "health"); strings.Contains(got, "upgrade finish") != (level.Newest > level.Oldest) {
		n.t.Errorf("check health = %q, want advice to finalize exactly if there is a newer feature level", got)
	}

	n.writeFile("token", n.addUserInPod("operate"))
	n.run("kubectl", "create", "secret", "generic", "kvd-operator", "--from-file="+n.dir+"/token")
	n.deploy("--set=updates.finalize=true")
	n.checkLevel(level.Newest)
	n.checkWrites(load)
	n.awaitBackup()
}

// testUpgradeFromManifests: one installation takes over the pods of the previous manifests, upgrades them and finalizes.
func testUpgradeFromManifests(n *namespace) {
	n.createSecret()
	manifest, err := os.ReadFile(n.extract(release.Previous.Commit, "deploy/kubernetes") + "/kvd.yaml")
	noError(n.t, err)
	n.writeFile("kvd.yaml", regexp.MustCompile(`image: .*`).ReplaceAllString(string(manifest), "image: kvd:"+releasedTag))
	n.run("kubectl", "apply", "--filename="+n.dir+"/kvd.yaml")
	n.awaitNodes(3)
	n.checkLevel(level.Oldest)
	load := n.startLoad()

	n.deploy("--take-ownership", "--server-side=false", "--set=updates.finalize=true,auth.enabled=false")
	n.checkLevel(level.Newest)
	n.awaitNodes(3)
	n.checkWrites(load)
}

// addUserInPod adds a user with the role of the same name through the admin socket, and returns its token.
func (n *namespace) addUserInPod(role string) string {
	return n.runInPod("kvctl --endpoints unix:/var/lib/kvd/admin.sock user add --token --role " + role + " " + role)
}

// runInPod runs a command in the first pod, and returns its stdout.
func (n *namespace) runInPod(command string) string {
	p := n.runningNodes()["kvd-0"]
	cmd := p.command(n.t.Context(), p.Spec.Containers[0], map[string]string{"PATH": "/usr/local/bin"}, strings.Fields(command))
	cmd.Stdout = nil
	out, err := cmd.Output()
	noError(n.t, err)
	return string(out)
}

func (n *namespace) checkLevel(want int) {
	n.t.Helper()
	clusterMap, err := n.connect("admin").Admin().LatestClusterMap(n.t.Context())
	noError(n.t, err)
	if clusterMap.FeatureLevel != want {
		n.t.Errorf("feature level = %d, want %d", clusterMap.FeatureLevel, want)
	}
}
