//go:build deploy

package chart

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
)

const backupURL = "s3://backups/restore"

// secureValues also run the pods as OpenShift does: as an arbitrary user in group 0.
const secureValues = `
auth: {enabled: true}
podSecurityContext: {runAsUser: 1000680000, fsGroup: 1000680000}
serviceAccount: {create: true}
backup:
  enabled: true
  url: ` + backupURL + `
  encrypted: true
  extraEnv: [{name: AWS_ENDPOINT_URL, value: "http://` + s3Addr + `"}, {name: AWS_REGION, value: test},
    {name: AWS_EC2_METADATA_DISABLED, value: "true"}]
`

// testInstallAndRestore: one Secret and one installation give a cluster with authentication and a backup, under a quota.
// A new release restores it with its users, and until then is closed and writes no backup. Neither is ever open.
func testInstallAndRestore(n *namespace) {
	n.run("kubectl", "create", "quota", "compute", "--hard=requests.cpu=20,requests.memory=50Gi")
	n.writeFile("backup.key", strings.Repeat("5a", 32))
	n.createSecret(chartUsers...)
	n.writeFile("values.yaml", secureValues)
	values := "--values=" + n.dir + "/values.yaml"
	defer n.watchAnonymousAccess()()

	n.deploy(values)
	n.awaitNodes(3)
	load := n.startLoad()
	n.writeFile("alice.token", n.run("kvctl", "user", "add", "alice", "--role=admin", "--token"))
	n.awaitBackup()
	n.run("kubectl", "create", "job", "--from=cronjob/kvd-backup-check", "drill")
	n.awaitJobs("drill")
	n.checkWrites(load)
	n.awaitBackup()

	n.run("helm", "uninstall", "kvd")
	n.run("kubectl", "delete", "pvc", "--all")
	listBackups := []string{"backup", "list", backupURL, "--key-file=backup.key", "--output=json"}
	before := n.run("kvctl", listBackups...)

	// The restore cannot complete from a location without a backup.
	n.deploy(values, "--set=restore.from=s3://backups/mistyped")
	n.awaitNodes(3)
	if _, err := n.connect("admin").Put(n.t.Context(), "early", nil); !errors.Is(err, client.ErrUnavailable) {
		n.t.Errorf("put before the restore: got %v, want ErrUnavailable", err)
	}
	if after := n.run("kvctl", listBackups...); after != before {
		n.t.Errorf("backups before the restore = %s, want %s", after, before)
	}

	n.deploy("--set=restore.from=" + backupURL)
	n.awaitJobs("--selector=app=kvd-restore")
	n.checkWrites(load)
	_, err := n.connect("alice").Put(n.t.Context(), "late", nil)
	noError(n.t, err)
	n.awaitBackup()

	// A changed Job runs again, and leaves the data alone.
	n.deploy("--set=backup.keep=200h")
	n.awaitJobs("--selector=app=kvd-restore")
	n.run("kvctl", "get", "late")
}

// awaitBackup waits until the backup includes all writes so far.
func (n *namespace) awaitBackup() {
	n.t.Helper()
	since := time.Now()
	eventually(n.t, func() error {
		time.Sleep(3 * time.Second)
		_, err := n.try("kvctl", "check", "health", fmt.Sprintf("--max-backup-age=%ds", time.Since(since)/time.Second))
		return err
	})
}

// watchAnonymousAccess fails the test if a client without credentials can write before stop is called.
func (n *namespace) watchAnonymousAccess() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	denials := 0
	var watcher sync.WaitGroup
	watcher.Go(func() {
		for notify.Pause(ctx, loadInterval) == nil {
			// A new client has no backoff, and is not tied to the first cluster.
			anonymous := n.connect("anonymous")
			attempt, done := context.WithTimeout(ctx, time.Second)
			_, err := anonymous.Put(attempt, "anonymous", nil)
			done()
			anonymous.Close()

			if err == nil {
				n.t.Error("a client without credentials has written a key")
			} else if errors.Is(err, client.ErrUnauthenticated) {
				denials++
			}
		}
	})

	return func() {
		cancel()
		watcher.Wait()
		if denials == 0 {
			n.t.Error("the client without credentials never reached a node")
		}
	}
}
