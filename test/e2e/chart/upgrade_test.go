//go:build deploy

package chart

import (
	"strings"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/proto/level"
)

// oldLevel is the feature level of oldVersion.
const oldLevel = 4

// testUpgradeFromChart: a release of the 1.0.0 chart with authentication and a backup upgrades with its values unchanged,
// even if it has no token for the hooks. With one, a value finalizes the upgrade.
func testUpgradeFromChart(n *namespace) {
	n.createSecret()
	n.run("kubectl", "create", "configmap", "kvd-ca", "--from-file=ca.crt="+n.dir+"/cluster.crt")
	n.writeFile("values.yaml", "image: {repository: kvd}\nbackup: {enabled: true}\n")
	values := "--values=" + n.dir + "/values.yaml"
	n.run("helm", "install", "kvd", n.extract(oldCommit, chartDir), values)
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
	n.checkLevel(oldLevel)
	if got := n.run("kvctl", "check", "health"); !strings.Contains(got, "upgrade finish") {
		n.t.Errorf("check health = %q, want advice to finalize", got)
	}

	n.writeFile("token", n.addUserInPod("operate"))
	n.run("kubectl", "create", "secret", "generic", "kvd-operator", "--from-file="+n.dir+"/token")
	n.deploy("--set=updates.finalize=true")
	n.checkLevel(level.Newest)
	n.checkWrites(load)
	n.awaitBackup()
}

// testUpgradeFromManifests: one installation takes over the pods of the 1.0.0 manifests, upgrades them and finalizes.
func testUpgradeFromManifests(n *namespace) {
	n.createSecret()
	n.run("kubectl", "apply", "--filename="+n.extract(oldCommit, "deploy/kubernetes")+"/kvd.yaml")
	n.awaitNodes(3)
	n.checkLevel(oldLevel)
	load := n.startLoad()

	n.deploy("--take-ownership", "--server-side=false", "--set=updates.finalize=true")
	n.checkLevel(level.Newest)
	n.awaitNodes(3)
	n.checkWrites(load)
}

// addUserInPod adds a user with the role of the same name through the admin socket, and returns its token.
func (n *namespace) addUserInPod(role string) string {
	p := n.runningNodes()["kvd-0"]
	args := strings.Fields("kvctl --endpoints unix:/var/lib/kvd/admin.sock user add --token --role " + role + " " + role)
	cmd := p.command(n.t.Context(), p.Spec.Containers[0], map[string]string{"PATH": "/usr/local/bin"}, args)
	cmd.Stdout = nil
	token, err := cmd.Output()
	noError(n.t, err)
	return string(token)
}

func (n *namespace) checkLevel(want int) {
	n.t.Helper()
	clusterMap, err := n.connect("admin").Admin().LatestClusterMap(n.t.Context())
	noError(n.t, err)
	if clusterMap.FeatureLevel != want {
		n.t.Errorf("feature level = %d, want %d", clusterMap.FeatureLevel, want)
	}
}
