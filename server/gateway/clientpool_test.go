package gateway

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
)

// offlineNode is a member whose connections never open.
type offlineNode struct{ nodeWithoutAuth }

func (offlineNode) DialClient(ctx context.Context, _ string, _ bool) (net.Conn, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func newOfflinePool(t *testing.T, budget *memory.Budget) *ClientPool {
	p := NewClientPool(offlineNode{}, client.Config{Endpoints: []string{"127.0.0.1:1"}}, budget)
	t.Cleanup(p.Close)
	return p
}

func acquire(t *testing.T, p *ClientPool, l Login) (*client.Client, func(bool)) {
	t.Helper()
	c, release, err := p.Acquire(l)
	if err != nil {
		t.Fatal(err)
	}
	return c, release
}

func wantClients(t *testing.T, p *ClientPool, stage string, want int) {
	t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.clients) != want {
		t.Errorf("%s: got %d clients, want %d", stage, len(p.clients), want)
	}
	if got := p.memory.Used(); got != want*clientBytes {
		t.Errorf("%s: got %d bytes charged, want %d", stage, got, want*clientBytes)
	}
}

// TestClientsAreBounded: requests with the same credentials share a client. Clients are closed when they are idle,
// rejected, or too numerous.
func TestClientsAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newOfflinePool(t, nil)
		first, releaseFirst := acquire(t, p, Login{Token: "a"})
		second, releaseSecond := acquire(t, p, Login{Token: "a"})
		if first != second {
			t.Error("two calls of one login have different clients")
		}
		releaseFirst(true)
		wantClients(t, p, "refused while in use", 1)
		releaseSecond(false)
		time.Sleep(idleTimeout / 2)
		wantClients(t, p, "briefly idle", 1)
		time.Sleep(idleTimeout)
		wantClients(t, p, "idle", 0)
		_, release := acquire(t, p, Login{Token: "b"})
		release(true)
		wantClients(t, p, "refused", 0)

		for i := range maxIdleClients + 2 {
			if _, release := acquire(t, p, Login{Token: fmt.Sprint(i)}); i > 0 {
				release(false)
			}
		}
		wantClients(t, p, "many idle", maxIdleClients+1)
		if p.clients[Login{Token: "1"}] != nil {
			t.Error("the client that has been idle for longest was kept")
		}

		for i := 1; i < maxClients; i++ {
			acquire(t, p, Login{Token: fmt.Sprint("busy", i)})
		}
		if _, _, err := p.Acquire(Login{Token: "extra"}); !errors.Is(err, ErrTooManyClients) {
			t.Errorf("beyond the bound: got %v, want ErrTooManyClients", err)
		}
	})
}

// TestLoginsAreCharged: a host with many tokens gets only its share of the memory budget.
func TestLoginsAreCharged(t *testing.T) {
	const budgetClients = 100
	p := newOfflinePool(t, memory.NewBudget(budgetClients*clientBytes))
	var err error
	for i := range budgetClients {
		_, _, err = p.Acquire(Login{Token: fmt.Sprint(i), Host: "greedy"})
	}
	if !errors.Is(err, ErrTooManyClients) {
		t.Errorf("got %v, want ErrTooManyClients", err)
	}
	acquire(t, p, Login{Token: "a", Host: "modest"})
}

// TestMalformedTokens: a token that could break the shared connections is not sent.
func TestMalformedTokens(t *testing.T) {
	p := newOfflinePool(t, nil)
	for _, token := range []string{"a\nb", strings.Repeat("a", maxTokenBytes+1)} {
		if _, _, err := p.Acquire(Login{Token: token}); !errors.Is(err, ErrInvalidToken) {
			t.Errorf("%.10q: got %v, want ErrInvalidToken", token, err)
		}
	}
	wantClients(t, p, "malformed", 0)
}

// TestManyAddresses: callers from very many addresses share clients instead of being rejected. A caller with its own token
// keeps its address.
func TestManyAddresses(t *testing.T) {
	p := newOfflinePool(t, nil)
	for i := range 2 * maxClients {
		acquire(t, p, Login{Token: "a", Host: fmt.Sprint(i)})
	}
	wantClients(t, p, "one token", maxSeparateHosts+1)

	soleHost := Login{Token: "b", Host: "last"}
	acquire(t, p, soleHost)
	if p.clients[soleHost] == nil {
		t.Error("the only host with a token has lost its address")
	}
}
