package sim

import (
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestNewTokenOnRestartedNode: a node has fetched a new token from a peer, and loses it in a crash. Until it has the token again,
// it neither accepts nor rejects unknown ones, and still serves the operator.
func TestNewTokenOnRestartedNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := Config{Shards: 1, Latency: time.Millisecond}
		rootToken := withInitialUsers(t, &cfg, false /* awaitRestore */)
		c := Start(t, cfg)
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		time.Sleep(10 * time.Second)

		leader := c.leaderOfShard(0)
		outdated := c.NamesExcept(leader)[0]
		c.Net.Partition([]string{outdated}, []string{leader})
		socket := kvdpb.NewAccessClient(c.connToAddr(net.JoinHostPort(leader, AdminPort)))
		addToken := &kvdpb.AccessChange{What: &kvdpb.AccessChange_AddToken{AddToken: &kvdpb.Token{User: "root"}}}
		created, err := socket.ChangeAccess(t.Context(), &kvdpb.ChangeAccessRequest{Change: addToken})
		noError(t, err)
		time.Sleep(3 * time.Second)

		c.Net.Partition([]string{outdated, "app"}, c.NamesExcept(outdated))
		c.Crash(outdated)
		c.StartNode(outdated)

		// With other endpoints, the client would hide a rejection by trying those.
		fetchMap := func(token string) error {
			cfg := c.clientConfig("app", client.Config{Token: token, Timeout: 30 * time.Second})
			cfg.Endpoints = []string{net.JoinHostPort(outdated, ClientPort)}
			cl, err := client.New(cfg)
			noError(t, err)
			defer cl.Close()
			_, err = cl.Admin().ClusterMap(t.Context())
			return err
		}
		noError(t, fetchMap(rootToken))
		if err := fetchMap(secure.NewToken()); err == nil {
			t.Error("an invalid token was accepted")
		}

		time.AfterFunc(5*time.Second, c.Net.Heal)
		noError(t, fetchMap(created.Token))
		if err := fetchMap(secure.NewToken()); !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("an invalid token got %v, want ErrUnauthenticated", err)
		}
	})
}
