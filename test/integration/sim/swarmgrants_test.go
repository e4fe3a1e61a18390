package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/test/harness/history"
)

const largeResults = "large-results"

var _ = registerFeatures(feature{name: largeResults, percent: 5, start: startLargeResults})

// startLargeResults sends transactions over HTTP whose results exceed a first grant, so that the gateway resends them after they were
// executed. Each must still increment its counters once.
func startLargeResults(s *swarm) {
	const key = largeResults + "/value"
	counters, h := s.newSharedCounters(largeResults), s.httpCaller()
	value := strings.Repeat("v", memory.SmallBytes+1)
	ops := fmt.Sprintf(`{"increment":{"key":%q,"add":1}},{"increment":{"key":%q,"add":1}},{"get":{"key":%q}}`, counters.keys[0], counters.keys[1], key)

	s.runClients(largeResults, 1, func(ctx context.Context, _ *client.Client, number int, rng *rand.Rand) {
		put := fmt.Sprintf(`{"put":{"key":%q,"text":%q}},`, key, value)
		for sleepFor(ctx, durationBelow(rng, s.paced(2*time.Second))) {
			resp, err := h.send(s.deadline(20*time.Second), `POST txn {"then":[`+put+ops+"]}")
			switch {
			case err != nil || resp.status != http.StatusOK:
				err = fmt.Errorf("%w: status %d, error %v", client.ErrOutcomeUnknown, resp.status, err) //nolint:errorlint // err may be nil
			case strings.Contains(resp.body, value):
				put = ""
			case !strings.Contains(resp.body, `"error"`): // the result may have been compacted
				s.report(fmt.Errorf("a transaction returned %.300s, want the value of %s", resp.body, key))
			}
			s.recorder.RecordCall(largeResults, number, history.CallTxn, counters.count(err))
		}
	})
}
