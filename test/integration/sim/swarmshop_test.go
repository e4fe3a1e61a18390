package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/workload"
)

const (
	shop        = workload.ShopWorkName
	shopManager = "shop-manager"
	shopQuota   = "shop-quota"
	shopCallers = 9

	pathFinalRejection = "duplicate of a rejected HTTP request"
)

var _ = registerFeatures(
	feature{name: shop, percent: 40, uses: history.DedupeSpace, paths: workload.ShopPaths, start: startShop},
	feature{name: shopQuota, percent: 50, background: true, constant: true, needs: []string{shop}, paths: []string{pathFinalRejection}, start: limitReceipts},
)

// limitReceipts makes some orders exceed a quota, while their duplicates may still be admitted.
func limitReceipts(s *swarm) {
	_, err := s.admin.Admin().SetQuota(s.deadline(recoverTimeout), client.QuotaChange{Prefix: workload.ShopReceipts, Keys: new(uint64(8))})
	s.report(err)
}

// startShop starts callers of which the first two are workers. Those with odd numbers, and the last one, use HTTP.
func startShop(s *swarm) {
	work := &workload.Shop{
		Recorder:       &s.recorder,
		Reached:        s.reached,
		Pause:          s.scaled(time.Second),
		Visibility:     s.shortTTL(),
		CallTimeout:    s.longCallTimeout(),
		NodesAhead:     bubbleClockOffset,
		HadWrongClocks: s.wrongClocks.MovedMedian,
	}

	s.cluster.ClientHost(keyedHost)
	s.runClients(shop, shopCallers, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		caller := workload.ShopCaller{Number: number, Rand: rng, Client: cl, IsWorker: number < 2}
		isLast := number == shopCallers-1
		if number%2 == 1 || isLast {
			// A late attempt with a key of the caller's own may be applied again once that key has expired.
			caller.Send = s.newShopSender(number, !isLast || s.has("short-dedupe"))
		}
		work.Run(ctx, caller)
	})
	s.runClients(shopManager, 1, func(ctx context.Context, cl *client.Client, _ int, rng *rand.Rand) {
		work.Manage(ctx, cl, rng)
	})
	s.atEnd(cleanupPhase, work.Check)
	s.slowWork = append(s.slowWork, shop)
}

// newShopSender returns a workload.ShopCaller.Send that races each request on two gateways, and compares their responses.
func (s *swarm) newShopSender(number int, usesIssuedKeys bool) func(context.Context, string) (int, string, bool) {
	web := &retryingClient{swarm: s, rng: s.random(shop, "http", number), workload: shop, number: number, isPaced: true}
	if usesIssuedKeys {
		web.book = newKeyBook(true /* isClient */)
	}
	if s.isFaultless() { // a request that times out in the queue for a hot key would count as an outage
		web.patience = 10 * time.Second
	}

	return func(ctx context.Context, line string) (status int, body string, ok bool) {
		resp, ok := web.write(ctx, withTimeoutParam(line, s.longCallTimeout()))
		return resp.status, resp.body, ok
	}
}

// withTimeoutParam replaces a gateway's default timeout, which does not suit a slow cluster.
func withTimeoutParam(line string, timeout time.Duration) string {
	method, rest, _ := strings.Cut(line, " ")
	target, body, _ := strings.Cut(rest, " ")
	path, query, _ := strings.Cut(target, "?")
	return fmt.Sprintf("%s %s?timeout=%v&%s %s", method, path, timeout, query, body)
}
