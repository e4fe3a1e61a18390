package sim

import (
	"crypto/tls"
	"errors"
	"net/http"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
)

// issueCertificate returns a user's certificate that is valid from a time on the bubble's clock.
func issueCertificate(c *Cluster, user string, from time.Time) (tls.Certificate, error) {
	authority, err := ca.LoadClusterKey(c.cfg.ClusterKeyFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	files, err := authority.IssueUser(user, from.Add(bubbleClockOffset))
	if err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(files.Certificate, files.Key)
}

// certificateHolder keeps its connections to the client, etcd, HTTP and Consul ports open.
type certificateHolder struct {
	native *client.Client
	etcd   *etcdclient.Conn
	web    *http.Client
}

func connectWithCertificate(t *testing.T, c *Cluster, certificate tls.Certificate) certificateHolder {
	t.Helper()
	cfg := c.clientConfig("holder", client.Config{})
	cfg.Token = ""
	cfg.TLS.Certificates = []tls.Certificate{certificate}
	native, err := client.New(cfg)
	noError(t, err)
	etcd, err := etcdclient.New("n1:"+EtcdPort, grpc.WithContextDialer(cfg.Dial), grpc.WithTransportCredentials(credentials.NewTLS(cfg.TLS)))
	noError(t, err)

	web := c.HTTPClient("holder")
	web.Transport.(*http.Transport).TLSClientConfig = cfg.TLS.Clone()
	web.Transport.(*http.Transport).DisableKeepAlives = false
	return certificateHolder{native, etcd, web}
}

func (h certificateHolder) close() {
	h.native.Close()
	h.etcd.Close()
	h.web.CloseIdleConnections()
}

// want checks that every API accepts the certificate, or that none does.
func (h certificateHolder) want(t *testing.T, accepted bool) {
	t.Helper()
	ctx := timeoutContext(t, time.Minute)
	if _, err := h.native.Get(ctx, "payroll"); (err == nil) != accepted {
		t.Errorf("the client port: got %v, want accepted=%t", err, accepted)
	}
	if _, err := h.etcd.KV.Range(ctx, &etcdpb.RangeRequest{Key: []byte("payroll")}); (err == nil) != accepted {
		t.Errorf("the etcd port: got %v, want accepted=%t", err, accepted)
	}
	for _, target := range []string{HTTPPort + "/v1/keys/payroll", HTTPPort + "/metrics", ConsulPort + "/v1/kv/payroll"} {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://n1:"+target, nil)
		noError(t, err)
		resp, err := h.web.Do(req)
		noError(t, err)
		noError(t, resp.Body.Close())
		rejected := resp.StatusCode == http.StatusUnauthorized || resp.StatusCode == http.StatusForbidden
		if rejected == accepted {
			t.Errorf("%s: got %s, want accepted=%t", target, resp.Status, accepted)
		}
	}
}

// TestDeletedUserCertificate: a new user with a deleted user's name accepts a new certificate, but not the old one, on open and
// new connections.
func TestDeletedUserCertificate(t *testing.T) {
	cfg := Config{Shards: 1, Etcd: true, Consul: true, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		put(t, admin, "payroll", "1")
		addGatewayUser(t, admin, "alex", "admin")

		// The deletion follows within the same second.
		time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second)))
		old, err := issueCertificate(c, "alex", time.Now())
		noError(t, err)
		connected := connectWithCertificate(t, c, old)
		defer connected.close()
		connected.want(t, true)
		watch, err := connected.etcd.Watch.Watch(timeoutContext(t, time.Minute))
		noError(t, err)
		noError(t, watch.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{
			CreateRequest: &etcdpb.WatchCreateRequest{Key: []byte("payroll")},
		}}))
		_, err = watch.Recv()
		noError(t, err)

		_, err = admin.Admin().DeleteUser(t.Context(), "alex")
		noError(t, err)
		fresh, err := issueCertificate(c, "alex", time.Now())
		noError(t, err)
		addGatewayUser(t, admin, "alex", "admin")

		connected.want(t, false)
		_, err = connected.native.Put(t.Context(), "payroll", nil)
		if !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("a put: got %v, want ErrUnauthenticated", err)
		}
		successor := connectWithCertificate(t, c, fresh)
		defer successor.close()
		successor.want(t, true)
		_, err = successor.etcd.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("payroll")})
		noError(t, err)
		if resp, _ := watch.Recv(); len(resp.GetEvents()) > 0 {
			t.Errorf("the deleted user's watch received %v", resp)
		}

		reconnected := connectWithCertificate(t, c, old)
		defer reconnected.close()
		reconnected.want(t, false)
	})
}

// TestDeletedUserOnStandby: a standby learns of a deletion, even if the user existed only between two copies.
func TestDeletedUserOnStandby(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, Etcd: true, Consul: true, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, east *Cluster, _ *client.Client, _ *client.Map) {
		token := east.enableAuthentication(t.Context())
		from := east.Connect("mirror", client.Config{Token: token})
		west, _, _ := startWithClient(t, cfg)
		defer west.Close()
		users, err := from.Admin().BackupAccess(t.Context())
		noError(t, err)
		noError(t, seedAccess(t.Context(), west, users))
		to := west.Connect("mirror", client.Config{Token: token})

		m := startMirror(t, from, to, mirror.Options{})
		defer func() { m.stop() }()
		m.awaitCopied(put(t, from, "payroll", "1"))
		m.stop()
		addGatewayUser(t, from, "alex", "admin")
		old, err := issueCertificate(east, "alex", time.Now())
		noError(t, err)
		_, err = from.Admin().DeleteUser(t.Context(), "alex")
		noError(t, err)
		m.start()
		time.Sleep(time.Minute)
		m.stop()

		addGatewayUser(t, to, "alex", "admin")
		holder := connectWithCertificate(t, west, old)
		defer holder.close()
		holder.want(t, false)
	})
}

// TestDeletedUserInEarlierRestore: a restore to a time before a deletion brings back the user, but not the user's certificates.
func TestDeletedUserInEarlierRestore(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	cfg := Config{Nodes: 1, Shards: 1, Etcd: true, Consul: true, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, east *Cluster, _ *client.Client, _ *client.Map) {
		from := east.EnableAccessControl(t.Context())
		put(t, from, "payroll", "1")
		certificates := make(map[string]tls.Certificate)
		for _, name := range []string{"alex", "kim"} {
			addGatewayUser(t, from, name, "admin")
			var err error
			certificates[name], err = issueCertificate(east, name, time.Now())
			noError(t, err)
		}
		earlier := backUp(t, from, store)
		time.Sleep(time.Minute)
		noError(t, errorOf(from.Admin().DeleteUser(t.Context(), "alex")))
		put(t, from, "payroll", "2")
		backUp(t, from, store)

		west, _, _ := startWithClient(t, cfg)
		defer west.Close()
		noError(t, errorOf(store.Restore(t.Context(), west.EnableAccessControl(t.Context()), earlier, archive.RestoreOptions{})))
		for name, certificate := range certificates {
			holder := connectWithCertificate(t, west, certificate)
			holder.want(t, name == "kim")
			holder.close()
		}
	})
}

// TestRevokedTokenInEarlierRestore: a restore to an earlier time accepts only the tokens that were valid then, and still are.
func TestRevokedTokenInEarlierRestore(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	cfg := Config{Nodes: 1, Shards: 1}
	withSettledCluster(t, cfg, func(t *testing.T, east *Cluster, _ *client.Client, _ *client.Map) {
		ctx := t.Context()
		from := east.EnableAccessControl(ctx)
		put(t, from, "payroll", "1")
		tokens := make(map[string]client.AccessChanged)
		for _, name := range []string{"kept", "revoked", "disabled", "deleted"} {
			tokens[name] = addGatewayUser(t, from, name, "admin")
		}
		earlier := backUp(t, from, store)

		time.Sleep(time.Minute)
		noError(t, errorOf(from.Admin().RevokeToken(ctx, tokens["revoked"].TokenID)))
		noError(t, errorOf(from.Admin().UpdateUser(ctx, client.UserChange{Name: "disabled", Disabled: new(true)})))
		noError(t, errorOf(from.Admin().DeleteUser(ctx, "deleted")))
		var err error
		tokens["later"], err = from.Admin().CreateToken(ctx, "kept", client.NewToken{})
		noError(t, err)
		put(t, from, "payroll", "2")
		backUp(t, from, store)

		west, _, _ := startWithClient(t, cfg)
		defer west.Close()
		noError(t, errorOf(store.Restore(ctx, west.EnableAccessControl(ctx), earlier, archive.RestoreOptions{})))
		for name, token := range tokens {
			_, err := west.Connect(name, client.Config{Token: token.Token}).Get(ctx, "payroll")
			if (err == nil) != (name == "kept") {
				t.Errorf("a read with the %s token returned %v, want only the kept one to succeed", name, err)
			}
		}
	})
}
