package cycles

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
)

// cycleLengths are lengths of cycles. For the longest, the search reaches its limit before it finds a short cycle.
var cycleLengths = []int{10, 1000, 3000, 10_000, 100_000}

func wantAnomaly(t *testing.T, txns []history.Txn) {
	t.Helper()
	var anomaly *AnomalyError
	const most = 1 << 20 // limit in bytes, so that people can still read the explanation
	if err := Check(txns); !errors.As(err, &anomaly) {
		t.Errorf("%d transactions: %v, want an anomaly", len(txns), err)
	} else if len(anomaly.Explanation) > most {
		t.Errorf("%d bytes of explanation", len(anomaly.Explanation))
	}
}

// TestLateAnomaly checks a history in which an element is read, but is missing many transactions later.
func TestLateAnomaly(t *testing.T) {
	for _, n := range cycleLengths {
		txns := []history.Txn{
			{ClientID: 2, ReturnedAt: 3, Ops: []history.MicroOp{readOp("x", 1)}},
			{ClientID: 99, Outcome: history.Unknown, Ops: []history.MicroOp{appendOp("x", 1)}},
		}

		lists := make(map[string][]int)
		now := time.Duration(10)
		for i := range n {
			key := fmt.Sprintf("k%d/%d", i/2%5, i/1000)
			x := history.Txn{ClientID: 100 + i%16, CalledAt: now, ReturnedAt: now + 5, Ops: []history.MicroOp{readOp(key, slices.Clone(lists[key])...)}}
			if i%2 == 0 {
				x.Ops = append(x.Ops, appendOp(key, i))
				lists[key] = append(lists[key], i)
			}
			txns = append(txns, x)
			now += 10
		}

		txns = append(txns,
			history.Txn{CalledAt: now, ReturnedAt: now + 1, Ops: []history.MicroOp{readOp("x")}},
			history.Txn{CalledAt: now + 5, ReturnedAt: now + 6, Ops: []history.MicroOp{readOp("x", 1)}})
		wantAnomaly(t, txns)
	}
}

// TestLongWriteCycle checks a history in which all transactions form one cycle of appends.
func TestLongWriteCycle(t *testing.T) {
	for _, n := range cycleLengths {
		var txns []history.Txn
		for i := range n {
			txns = append(txns, doneTxn(0, 9, appendOp(fmt.Sprint("k", i), 1), appendOp(fmt.Sprint("k", (i+1)%n), 2)))
		}
		for i := range n {
			txns = append(txns, doneTxn(0, 9, readOp(fmt.Sprint("k", i), 1, 2)))
		}
		wantAnomaly(t, separateClients(txns))
	}
}
