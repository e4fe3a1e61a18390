package sim

import (
	"context"
	"fmt"
	"net/http"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	httpRecipes = "http-recipes"

	pathLatchedCommit  = "commit with a latch over HTTP"
	pathEnsuredTTL     = "permanent counter got a TTL"
	pathObservedHolder = "holder observed over HTTP"
)

var _ = registerFeatures(feature{
	name:    httpRecipes,
	percent: 10,
	uses:    history.Dedupe | history.DedupeSpace | history.LeaseMemory,
	paths:   []string{pathLatchedCommit, pathEnsuredTTL, pathObservedHolder},
	start:   startHTTPRecipes,
})

// startHTTPRecipes sends the requests behind the transactions, rate limiters and leaders of the Python and TypeScript clients.
func startHTTPRecipes(s *swarm) {
	s.cluster.ClientHost(keyedHost)
	for number := range clientsPerWorkload {
		c := s.newRetryingClient(httpRecipes, number)
		s.clients.run(func(ctx context.Context) {
			for round := 0; ctx.Err() == nil; round++ {
				oneOf(c.rng, c.commitWithLatch, c.ensureTTL, c.observeHolder)(ctx, fmt.Sprintf("%s/%d-%d", httpRecipes, number, round))
			}
		})
	}
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		_, err := cl.DeletePrefix(ctx, httpRecipes+"/")
		return err
	})
}

// sendOnce sends a request without an idempotency key. The status is 0 if the connection fails.
func (c *retryingClient) sendOnce(line string) keyedResponse {
	s := c.swarm
	resp, err := keyedRequest{token: s.cluster.Token, line: line}.send(s.deadline(s.callTimeout()), s.cluster, oneOf(c.rng, s.cluster.GatewayNodes()...))
	if err != nil {
		return keyedResponse{}
	}
	return resp
}

// commitWithLatch creates a key, and writes one that all clients share. Duplicates of the commit must not run it again.
func (c *retryingClient) commitWithLatch(ctx context.Context, key string) {
	txn := fmt.Sprintf(` {"if":[{"key":%q,"version":0}],"then":[{"put":{"key":%[1]q,"text":""}},{"put":{"key":"%s/hot","text":""}}]}`, key, httpRecipes)
	latch := c.sendOnce("POST latches" + txn).field("latch")
	if latch == "" {
		return
	}

	switch resp, _ := c.write(ctx, "POST txn?latch="+latch+txn); resp.field("succeeded") {
	case "true":
		c.swarm.reached(pathLatchedCommit)
	case "false":
		c.swarm.report(fmt.Errorf("%s: a commit with a latch ran twice: %v", key, resp))
	}
}

func (c *retryingClient) ensureTTL(ctx context.Context, key string) {
	s := c.swarm
	c.write(ctx, "PUT keys/"+key+" 7")
	if resp, _ := c.write(ctx, "POST keys/"+key+"?add=1&ensure_ttl="+keyedTTL.String()); resp.field("number") != "8" {
		return
	}

	switch kv, err := s.admin.Get(s.deadline(s.callTimeout()), key); {
	case err != nil:
	case kv.Expiry == nil:
		s.report(fmt.Errorf("%s: the counter has stayed without a TTL", key))
	default:
		s.reached(pathEnsuredTTL)
	}
}

// observeHolder checks that a long poll never reports a holder that had released the lock.
func (c *retryingClient) observeHolder(ctx context.Context, name string) {
	grant, _ := c.write(ctx, acquireLine(name))
	token := grant.field("token")
	if token == "" {
		return
	}
	poll := "GET locks/" + name + "?wait=1s&holder="
	if strings.Contains(c.sendOnce(poll+"0").body, token) {
		c.swarm.reached(pathObservedHolder)
	}

	released, _ := c.write(ctx, "DELETE locks/"+name+"?token="+token)
	if released.status == http.StatusOK && strings.Contains(c.sendOnce(poll+token).field("queue"), token) {
		c.swarm.report(fmt.Errorf("%s: observed the holder %s after its release", name, token))
	}
}
