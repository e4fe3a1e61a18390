package sim

import (
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/secure"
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

		c.Net.Partition([]string{outdated, "operator", "app", "stranger"}, c.NamesExcept(outdated))
		c.Crash(outdated)
		c.StartNode(outdated)
		_, err = c.Connect("operator", client.Config{Token: rootToken}).Admin().ClusterMap(t.Context())
		noError(t, err)

		stranger := c.Connect("stranger", client.Config{Token: secure.NewToken()})
		if _, err := stranger.Admin().ClusterMap(t.Context()); err == nil {
			t.Error("an invalid token was accepted")
		}

		time.AfterFunc(5*time.Second, c.Net.Heal)
		put(t, c.Connect("app", client.Config{Token: created.Token, Timeout: 30 * time.Second}), "key", "value")
		time.Sleep(5 * time.Second)
		if _, err := stranger.Admin().ClusterMap(t.Context()); !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("an invalid token got %v, want ErrUnauthenticated", err)
		}
	})
}
