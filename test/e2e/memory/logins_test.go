//go:build memory && linux

package memory

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
)

// TestMemoryOfLogins: with 512 MiB and TLS, a node serves 10,000 tokens on three ports, while 1,000 hosts each hold an etcd
// watch with a token of their own. It rejects nothing.
func TestMemoryOfLogins(t *testing.T) {
	const limitMiB, tokenCount, hostCount = 512, 10_000, 1000
	if testing.Short() {
		t.Skip("it takes 30,000 requests")
	}

	c := cluster.Start(t, cluster.Options{
		Nodes:  1,
		Shards: shards,
		TLS:    true,
		Etcd:   true,
		Consul: true,
		Env:    []string{fmt.Sprintf("KVD_MAX_MEMORY=%dMiB", limitMiB), "GOMEMLIMIT=", "GOGC="},
	})
	n := &node{Node: c.Node(0), t: t, cluster: c, limitMiB: limitMiB}
	ctx, cancel := context.WithTimeout(t.Context(), 2*loadTimeout)
	defer cancel()
	defer n.sampleMemory(cancel)()

	check := func(step string, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %v", step, err)
		}
		t.Logf("%s: peak RSS: %d MiB", step, n.peakMiB.Load())
	}

	tokens, err := n.createTokens(ctx, tokenCount)
	check("create tokens", err)
	watches := make([]etcdpb.Watch_WatchClient, hostCount)
	check("watch", inParallel(hostCount, 8, func(i int) (err error) {
		watches[i], err = n.watchFrom(ctx, fmt.Sprintf("127.1.%d.%d", i/250, 1+i%250), tokens[i])
		return err
	}))

	transport := &http.Transport{TLSClientConfig: n.tlsConfig(), MaxIdleConnsPerHost: 8}
	defer transport.CloseIdleConnections()
	send := func(method, target, body, token string, wantStatus int) error {
		req, err := http.NewRequestWithContext(ctx, method, "https://"+target, strings.NewReader(body))
		if err != nil {
			return err
		}
		req.Header.Set("Authorization", "Bearer "+token)
		resp, err := transport.RoundTrip(req)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		text, err := io.ReadAll(resp.Body)
		if resp.StatusCode != wantStatus {
			return fmt.Errorf("%s: got %s, want %d: %s", target, resp.Status, wantStatus, text)
		}
		return err
	}

	check("use tokens", inParallel(tokenCount, 8, func(i int) error {
		return errors.Join(
			send(http.MethodGet, n.ConsulAddr+"/v1/kv/a", "", tokens[i], http.StatusNotFound),
			send(http.MethodPost, n.EtcdAddr+"/v3/kv/range", `{"key": "YQ=="}`, tokens[i], http.StatusOK),
			send(http.MethodPut, n.HTTPAddr+"/v1/keys/a", "v", tokens[i], http.StatusOK),
		)
	}))

	check("put", send(http.MethodPost, n.EtcdAddr+"/v3/kv/put", `{"key": "YQ=="}`, tokens[0], http.StatusOK))
	check("receive events", burst(hostCount, func(i int) error {
		resp, err := watches[i].Recv()
		return wantCount("events", len(resp.GetEvents()), 1, err)
	}))
	if peak := n.peakMiB.Load(); peak >= limitMiB {
		t.Errorf("the peak RSS is %d MiB, want less than %d MiB", peak, limitMiB)
	}
}

// createTokens enables authentication, and returns tokens of 100 users. It restores them, because that is a single write.
func (n *node) createTokens(ctx context.Context, count int) (tokens []string, err error) {
	const users = 100
	records := &kvdpb.AccessRecords{State: &kvdpb.AccessState{Rights: kvdpb.AccessState_RIGHTS_ON, LastUser: users}}
	for i := range uint64(users) {
		records.Users = append(records.Users, &kvdpb.User{Name: fmt.Sprintf("user%03d", i), Id: i + 1, Roles: []string{"admin"}})
	}
	for i := range count {
		text, id, hash := access.NewToken()
		user := records.Users[i%users]
		records.Tokens = append(records.Tokens, &kvdpb.Token{Id: id, Hash: hash, User: user.Name, UserId: user.Id})
		tokens = append(tokens, text)
	}
	slices.SortFunc(records.Tokens, func(a, b *kvdpb.Token) int { return strings.Compare(a.Id, b.Id) })
	backup, err := protojson.Marshal(records)
	if err != nil {
		return nil, err
	}

	admin, err := client.New(client.Config{Endpoints: []string{"unix:" + filepath.Join(n.DataDir, "admin.sock")}})
	if err != nil {
		return nil, err
	}
	defer admin.Close()
	_, err = admin.Admin().RestoreAccess(ctx, backup)
	return tokens, err
}

func (n *node) tlsConfig() *tls.Config {
	cfg := &tls.Config{RootCAs: x509.NewCertPool()}
	cfg.RootCAs.AddCert(n.cluster.CA.SigningCertificate())
	return cfg
}

// watchFrom starts an etcd watch that requires a leader, on a new connection from a host.
func (n *node) watchFrom(ctx context.Context, host, token string) (etcdpb.Watch_WatchClient, error) {
	conn, err := etcdclient.New(n.EtcdAddr, grpc.WithContextDialer(dialFrom(host)), grpc.WithTransportCredentials(credentials.NewTLS(n.tlsConfig())))
	if err != nil {
		return nil, err
	}
	n.keepOpen(conn)

	stream, err := conn.Watch.Watch(metadata.AppendToOutgoingContext(ctx, "token", token, "hasleader", "true"))
	if err != nil {
		return nil, err
	}
	if err := stream.Send(etcdWatchRequest("a")); err != nil {
		return nil, err
	}
	resp, err := stream.Recv()
	if resp.GetCanceled() {
		return nil, fmt.Errorf("the watch from %s was rejected: %s", host, resp.CancelReason)
	}
	return stream, err
}
