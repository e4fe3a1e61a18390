//go:build deploy

package chart

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rclone/gofakes3"
	"github.com/rclone/gofakes3/s3mem"

	"github.com/kvd-io/kvd/test/harness/poll"
)

const (
	// bridgeIP is the address of the API server, DNS and S3 on the pods' network.
	bridgeIP  = "10.77.0.1"
	apiServer = "https://" + bridgeIP + ":6443"
	s3Addr    = bridgeIP + ":9000"

	// stepTimeout bounds each wait, and allows for a busy host.
	stepTimeout = 8 * time.Minute
)

var errNotFound = errors.New("not found")

// controlPlane is a Kubernetes cluster whose pods are processes.
type controlPlane struct {
	dir  string
	http *http.Client

	mu       sync.Mutex
	pods     map[string]*pod // by UID, including deleted ones
	services []serviceObject
	held     map[string]bool // pods that get no host, by NAMESPACE/NAME
}

func startControlPlane(t *testing.T, dir string) *controlPlane {
	c := &controlPlane{dir: dir, pods: map[string]*pod{}, held: map[string]bool{}}
	noError(t, shell(`cd "$1"
		mkdir .kube api
		printf 'nameserver %s\nsearch cluster.local\noptions ndots:5\n' "$2" >resolv.conf
		mount --bind resolv.conf /etc/resolv.conf
		mount -t tmpfs tmpfs /run
		ip link set lo up
		ip link add pods address 02:00:00:00:00:01 up type bridge
		ip addr add "$2/16" dev pods
		openssl genrsa -out api/key 2048
		echo test,test,1,system:masters >api/tokens`, dir, bridgeIP))
	noError(t, os.WriteFile(dir+"/.kube/config", fmt.Appendf(nil, `apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: %q, certificate-authority: ../api/apiserver.crt}}]
users: [{name: test, user: {token: test}}]
`, apiServer), 0o600))

	tools, err := filepath.Abs(repositoryRoot + "/.tools/kubernetes/bin")
	noError(t, err)
	c.startProcess(t, os.Getenv(binEnv)+"/kvd", "start --data-dir=/run/storage --shards=1 --listen-etcd=127.0.0.1:2379 --election-timeout=3s")
	c.startProcess(t, tools+"/kube-apiserver", `--etcd-servers=http://127.0.0.1:2379 --cert-dir=api --token-auth-file=api/tokens
		--service-account-key-file=api/key --service-account-signing-key-file=api/key --service-account-issuer=test
		--authorization-mode=RBAC
		--service-cluster-ip-range=10.78.0.0/24 --enable-priority-and-fairness=false --bind-address=`+bridgeIP+" --advertise-address="+bridgeIP)
	eventually(t, c.connect)
	c.startProcess(t, tools+"/kube-controller-manager", `--kubeconfig=.kube/config --leader-elect=false --secure-port=0
		--controllers=statefulset,deployment,replicaset,job,garbagecollector,serviceaccount,disruption,pvc-protection,resourcequota`)

	// These servers run until the process exits.
	dns, err := net.ListenPacket("udp", bridgeIP+":53")
	noError(t, err)
	buckets := s3mem.New()
	noError(t, buckets.CreateBucket(t.Context(), "backups"))
	go c.serveDNS(dns)
	go http.ListenAndServe(s3Addr, gofakes3.New(buckets).Server())
	go c.runPods()
	return c
}

func (c *controlPlane) startProcess(t *testing.T, path, args string) {
	log, err := os.Create(filepath.Join(c.dir, filepath.Base(path)+".log"))
	noError(t, err)
	defer log.Close()

	cmd := exec.CommandContext(t.Context(), path, strings.Fields(args)...)
	cmd.Dir = c.dir
	cmd.Env = []string{}
	cmd.Stderr = log
	noError(t, cmd.Start())
	t.Cleanup(func() {
		cmd.Wait()
		if cmd.ProcessState.Exited() {
			t.Errorf("%s exited:\n%s", path, tail(log.Name()))
		}
	})
}

// connect succeeds once the API server has created its certificate and is ready.
func (c *controlPlane) connect() error {
	certificate, err := os.ReadFile(c.dir + "/api/apiserver.crt")
	if err != nil {
		return err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(certificate)
	c.http = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true}}
	return c.request(http.MethodGet, "namespaces/default", "", nil)
}

// request sends a request to the core API, and decodes the response into result unless that is nil.
func (c *controlPlane) request(method, path, body string, result any) error {
	req, err := http.NewRequest(method, apiServer+"/api/v1/"+path, strings.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Authorization", "Bearer test")
	if method == http.MethodPatch {
		req.Header.Set("Content-Type", "application/strategic-merge-patch+json")
	}

	resp, err := c.http.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	switch {
	case resp.StatusCode == http.StatusNotFound:
		return fmt.Errorf("%s: %w", path, errNotFound)
	case resp.StatusCode >= http.StatusMultipleChoices:
		return fmt.Errorf("%s %s: %s", method, path, text)
	case err != nil || result == nil:
		return err
	}
	return json.Unmarshal(text, result)
}

// runPods starts the pods that the controllers create, and stops those that they delete.
func (c *controlPlane) runPods() {
	for range time.Tick(time.Second) {
		var pods struct{ Items []podObject }
		var services struct{ Items []serviceObject }
		err := errors.Join(
			c.request(http.MethodGet, "pods?resourceVersion=0", "", &pods),
			c.request(http.MethodGet, "services?resourceVersion=0", "", &services))
		if err != nil {
			continue
		}

		c.mu.Lock()
		c.services = services.Items
		live := map[string]bool{}
		for _, object := range pods.Items {
			uid := object.Metadata.UID
			live[uid] = object.Metadata.DeletionTimestamp == ""
			if c.pods[uid] == nil {
				c.pods[uid] = startPod(c, object, len(c.pods))
			}
		}
		for uid, p := range c.pods {
			if !live[uid] {
				p.markDeleted()
			}
		}
		c.mu.Unlock()
	}
}

// podsIn returns all pods that a namespace has ever had.
func (c *controlPlane) podsIn(namespace string) (pods []*pod) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range c.pods {
		if p.Metadata.Namespace == namespace {
			pods = append(pods, p)
		}
	}
	return pods
}

func shell(script string, args ...string) error {
	if out, err := exec.Command("sh", append([]string{"-ec", script, "sh"}, args...)...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", script, err, out)
	}
	return nil
}

func eventually(t *testing.T, check func() error) {
	t.Helper()
	poll.Eventually(t, stepTimeout, time.Second, check)
}

func tail(path string) []byte {
	const maxLines = 15
	text, _ := os.ReadFile(path)
	lines := bytes.SplitAfter(text, []byte("\n"))
	return bytes.Join(lines[max(0, len(lines)-maxLines):], nil)
}
