package cycles

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
)

func appendOp(key string, value int) history.MicroOp {
	return history.MicroOp{Kind: history.Append, Key: key, Element: value}
}

func readOp(key string, list ...int) history.MicroOp {
	return history.MicroOp{Kind: history.Read, Key: key, List: list}
}

func doneTxn(call, end time.Duration, steps ...history.MicroOp) history.Txn {
	return history.Txn{Ops: steps, CalledAt: call, ReturnedAt: end}
}

func txnAtRevision(revision uint64, steps ...history.MicroOp) history.Txn {
	return history.Txn{Ops: steps, ReturnedAt: 9, Revision: revision}
}

func unknownTxn(call time.Duration, steps ...history.MicroOp) history.Txn {
	return history.Txn{Ops: steps, CalledAt: call, Outcome: history.Unknown}
}

func failedTxn(call, end time.Duration, steps ...history.MicroOp) history.Txn {
	return history.Txn{Ops: steps, CalledAt: call, ReturnedAt: end, Outcome: history.Failed}
}

// separateClients gives each transaction its own client.
func separateClients(txns []history.Txn) []history.Txn {
	for i := range txns {
		txns[i].ClientID = i
	}
	return txns
}

// TestAnomalies checks the name and the explanation of the anomaly in each history.
func TestAnomalies(t *testing.T) {
	cases := []struct {
		about, name string
		want        []string
		txns        []history.Txn
	}{
		{"read of what no transaction appended", GarbageRead, []string{"T0 read x as [7]", "no transaction appended 7"}, []history.Txn{
			doneTxn(0, 9, readOp("x", 7)),
		}},
		{"element twice", DuplicateElement, []string{"T1 read x as [1 1]", "T0 appended once"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1)), doneTxn(0, 9, readOp("x", 1, 1)),
		}},
		{"element twice in a list that is not the longest", DuplicateElement, []string{"T2 read x as [1 1]"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), appendOp("x", 2)), doneTxn(0, 9, readOp("x", 1, 2)), doneTxn(0, 9, readOp("x", 1, 1)),
		}},
		{"append on top of one that failed", DirtyUpdate, []string{"T2 read x as [1 2]", "T1 appended 2 on top of 1 by T0"}, []history.Txn{
			failedTxn(0, 9, appendOp("x", 1)), doneTxn(0, 9, appendOp("x", 2)), doneTxn(0, 9, readOp("x", 1, 2)),
		}},
		{"aborted read", "G1a", []string{"T1 read x as [1]", "T0, which appended 1, failed"}, []history.Txn{
			failedTxn(0, 9, appendOp("x", 1)), doneTxn(0, 9, readOp("x", 1)),
		}},
		{"own append not seen", SelfContradiction, []string{"T1 appended [2] to x, and then read it as [1]"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1)), doneTxn(0, 9, appendOp("x", 2), readOp("x", 1)),
		}},
		{"own append seen before it was made", SelfContradiction, []string{"T0 found 1 in x before it appended it"}, []history.Txn{
			doneTxn(0, 9, readOp("x", 1), appendOp("x", 1)),
		}},
		{"other's append on top of an own", SelfContradiction, []string{"T0 appended [1] to x, and then read it as [1 2]"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), readOp("x", 1, 2)), doneTxn(0, 9, appendOp("x", 2)),
		}},
		{"read not repeatable", SelfContradiction, []string{"T1 found x to be [], and then read it as [1]"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1)), doneTxn(0, 9, readOp("x"), readOp("x", 1)),
		}},
		{"read not repeatable around an own append", SelfContradiction, []string{"T1 found x to be [], and then read it as [1 2]"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1)), doneTxn(0, 9, readOp("x"), appendOp("x", 2), readOp("x", 1, 2)),
		}},
		{"two orders", IncompatibleOrder, []string{"T2 read x as [1 2]", "T3 read it as [2]"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1)), doneTxn(0, 9, appendOp("x", 2)), doneTxn(0, 9, readOp("x", 1, 2)), doneTxn(0, 9, readOp("x", 2)),
		}},
		{"appends of one transaction turned round", IncompatibleOrder, []string{"T2 read x as [2 1 3]", "T0 appended 1 before 2"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), appendOp("x", 2)), doneTxn(0, 9, appendOp("x", 3)), doneTxn(0, 9, readOp("x", 2, 1, 3)),
		}},
		{"intermediate read", "G1b", []string{"T1 read x as [1]", "T0, which appended 1, appended more"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), appendOp("x", 2)), doneTxn(0, 9, readOp("x", 1)),
		}},
		{"intermediate read under an own append", "G1b", []string{"T1 read x as [1]"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), appendOp("x", 2)), doneTxn(0, 9, appendOp("x", 3), readOp("x", 1, 3)),
		}},
		{"acknowledged and never read", LostWrite, []string{"T0 appended 1 to x and returned at 1ns", "T1, called at 2ns, which read []"}, []history.Txn{
			doneTxn(0, 1, appendOp("x", 1)), doneTxn(2, 3, readOp("x")),
		}},
		{"acknowledged, read, and gone", LostWrite, []string{"T0 appended 1", "T1 read [1]", "of T2, called at 4ns, is []"}, []history.Txn{
			doneTxn(0, 1, appendOp("x", 1)), doneTxn(2, 3, readOp("x", 1)), doneTxn(4, 5, readOp("x")),
		}},
		{"G0", "G0", []string{
			"T0 appended 1 to x, and T1 appended 2 on top of it, as T2 read",
			"T1 appended 2 to y, and T0 appended 1 on top of it, as T2 read",
		}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), appendOp("y", 1)), doneTxn(0, 9, appendOp("x", 2), appendOp("y", 2)), doneTxn(0, 9, readOp("x", 1, 2), readOp("y", 2, 1)),
		}},
		{"appends of one transaction torn apart", "G0", []string{"T0 is before T1", "T1 is before T0"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), appendOp("x", 3)), doneTxn(0, 9, appendOp("x", 2)), doneTxn(0, 9, readOp("x", 1, 2, 3)),
		}},
		{"G1c", "G1c", []string{"T0 appended 1 to x, and T1 read x as [1]", "T1 appended 1 to y, and T0 read y as [1]"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), readOp("y", 1)), doneTxn(0, 9, appendOp("y", 1), readOp("x", 1)),
		}},
		{"G1c of a write and a read", "G1c", []string{"T0 appended 1 to x, and T1 appended 2", "T1 appended 1 to y, and T0 read y as [1]"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), readOp("y", 1)), doneTxn(0, 9, appendOp("x", 2), appendOp("y", 1)), doneTxn(0, 9, readOp("x", 1, 2)),
		}},
		{"read skew", "G-single", []string{"T0 appended 1 to x, and T1 read x as [1]", "T1 read y as [], without 2, which T0 appended"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), appendOp("y", 2)), doneTxn(0, 9, readOp("x", 1), readOp("y")), doneTxn(0, 9, readOp("y", 2)),
		}},
		{"read skew with an append that no read has", "G-single", []string{"T1 read y as [], without 2, which T0 appended: no read has it"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1), appendOp("y", 2)), doneTxn(0, 9, readOp("x", 1), readOp("y")),
		}},
		{"read skew of an unknown outcome", "G-single", []string{"T0 appended 1", "T1 read y as []"}, []history.Txn{
			unknownTxn(0, appendOp("x", 1), appendOp("y", 2)), doneTxn(0, 9, readOp("x", 1), readOp("y")),
		}},
		{"lost update", "G-single", []string{"T1 read x as [], without 1, which T0 appended", "T0 appended 1 to x, and T1 appended 2 on top"}, []history.Txn{
			doneTxn(0, 9, readOp("x"), appendOp("x", 1)), doneTxn(0, 9, readOp("x"), appendOp("x", 2)), doneTxn(0, 9, readOp("x", 1, 2)),
		}},
		{"write skew", "G2", []string{"T0 read x as [], without 1, which T1 appended", "T1 read y as [], without 2, which T0 appended"}, []history.Txn{
			doneTxn(0, 9, readOp("x"), appendOp("y", 2)), doneTxn(0, 9, readOp("y"), appendOp("x", 1)), doneTxn(0, 9, readOp("x", 1), readOp("y", 2)),
		}},
		{"write skew that no read shows", "G2", []string{"T0 read x as [], without 1, which T1 appended: no read"}, []history.Txn{
			doneTxn(0, 9, readOp("x"), appendOp("y", 2)), doneTxn(0, 9, readOp("y"), appendOp("x", 1)),
		}},
		{"three that each miss the others' appends", "G2", []string{"T0 read x as [], without"}, []history.Txn{
			doneTxn(0, 9, readOp("x"), appendOp("x", 1)), doneTxn(0, 9, readOp("x"), appendOp("x", 2)), doneTxn(0, 9, readOp("x"), appendOp("x", 3)),
		}},
		{"long fork", "G2", []string{"T2 read y as []", "T3 read x as []"}, []history.Txn{
			doneTxn(0, 9, appendOp("x", 1)), doneTxn(0, 9, appendOp("y", 2)), doneTxn(0, 9, readOp("x", 1), readOp("y")), doneTxn(0, 9, readOp("x"), readOp("y", 2)),
		}},
		{"appends against time", "G0-realtime", []string{"T1 returned at 1ns, before T0 was called at 5ns", "T0 appended 1 to x, and T1"}, []history.Txn{
			doneTxn(5, 6, appendOp("x", 1)), doneTxn(0, 1, appendOp("x", 2)), doneTxn(0, 9, readOp("x", 1, 2)),
		}},
		{"read of the future", "G1c-realtime", []string{"T0 appended 1 to x, and T1 read x as [1]", "T1 returned at 1ns, before T0 was called at 5ns"}, []history.Txn{
			doneTxn(5, 6, appendOp("x", 1)), doneTxn(0, 1, readOp("x", 1)),
		}},
		{"read of an unknown outcome before its call", "G1c-realtime", []string{"T0 appended 1", "T1 returned at 1ns"}, []history.Txn{
			unknownTxn(5, appendOp("x", 1)), doneTxn(0, 1, readOp("x", 1)),
		}},
		{"stale read", "G-single-realtime", []string{
			"T0 returned at 1ns, before T2 was called at 4ns", "T2 read x as [], without 1, which T0 appended",
		}, []history.Txn{
			doneTxn(0, 1, appendOp("x", 1)), doneTxn(2, 3, readOp("x", 1)), doneTxn(4, 5, readOp("x")), doneTxn(6, 7, readOp("x", 1)),
		}},
		{"append of unknown outcome that is seen and then not", "G-single-realtime",
			[]string{"T0 appended 1 to x, and T1 read", "T1 returned at 3ns, before T2"}, []history.Txn{
				unknownTxn(0, appendOp("x", 1)), doneTxn(2, 3, readOp("x", 1)), doneTxn(4, 5, readOp("x")),
			}},
		{"causal reverse", "G-single-realtime", []string{"T0 returned at 1ns, before T1 was called at 2ns", "T2 read x as [], without 1"}, []history.Txn{
			doneTxn(0, 1, appendOp("x", 1)), doneTxn(2, 3, appendOp("y", 1)), doneTxn(0, 9, readOp("x"), readOp("y", 1)),
		}},
		{"write skew through time", "G2-realtime", []string{"T0 returned at 1ns, before T1 was called at 2ns", "T1 read x as []", "T2 read y as []"}, []history.Txn{
			doneTxn(0, 1, appendOp("y", 1)), doneTxn(2, 3, readOp("x")), doneTxn(0, 9, readOp("y"), appendOp("x", 1)),
		}},
		{"write with a lower revision than what it is on top of", "revisions", []string{"T1 appended 2 on top of it", "at 7"}, []history.Txn{
			txnAtRevision(7, appendOp("x", 1)), txnAtRevision(5, appendOp("x", 2)), doneTxn(0, 9, readOp("x", 1, 2)),
		}},
		{"read below the revision of what it has", "revisions", []string{"T1 read x as [1]", "at 6"}, []history.Txn{
			txnAtRevision(7, appendOp("x", 1)), txnAtRevision(6, readOp("x", 1)),
		}},
		{"read at the revision of what it lacks", "revisions", []string{"T1 read x as [], without 1"}, []history.Txn{
			txnAtRevision(7, appendOp("x", 1)), txnAtRevision(7, readOp("x")), doneTxn(0, 9, readOp("x", 1)),
		}},
	}

	for _, c := range cases {
		err := Check(separateClients(c.txns))
		var anomaly *AnomalyError
		if !errors.As(err, &anomaly) || anomaly.Name != c.name {
			t.Errorf("%s: got %v, want %s", c.about, err, c.name)
			continue
		}
		for _, want := range c.want {
			if !strings.Contains(anomaly.Explanation, want) {
				t.Errorf("%s: the explanation does not have %q:\n%v", c.about, want, err)
			}
		}
		for _, i := range anomaly.Txns {
			if !strings.Contains(anomaly.Explanation, c.txns[i].String()) {
				t.Errorf("%s: the explanation does not have %v:\n%v", c.about, c.txns[i], err)
			}
		}
		t.Log(c.about, ": ", err)
	}
}

// TestSerializableExamples checks histories that look suspicious but are strictly serializable.
func TestSerializableExamples(t *testing.T) {
	cases := map[string][]history.Txn{
		"nothing":           nil,
		"one after another": {doneTxn(0, 1, appendOp("x", 1)), doneTxn(2, 3, readOp("x", 1), appendOp("x", 2)), doneTxn(4, 5, readOp("x", 1, 2))},
		"own appends": {doneTxn(0, 1, appendOp("x", 1), readOp("x", 1), appendOp("x", 2), readOp("x", 1, 2)),
			doneTxn(2, 3, readOp("x", 1, 2), appendOp("x", 3), readOp("x", 1, 2, 3))},
		"own append that only it has read": {doneTxn(0, 1, appendOp("x", 1), readOp("x", 1), appendOp("x", 2))},
		"either order while they overlap": {doneTxn(0, 9, appendOp("x", 1)),
			doneTxn(0, 9, appendOp("x", 2)), doneTxn(0, 9, readOp("x", 2)), doneTxn(0, 9, readOp("x", 2, 1))},
		"read of nothing while it overlaps": {
			doneTxn(0, 9, appendOp("x", 1)), doneTxn(1, 2, readOp("x")), doneTxn(3, 4, readOp("x", 1)),
		},
		"returned at the instant of the call": {doneTxn(0, 5, appendOp("x", 1)), doneTxn(5, 6, readOp("x"))},
		"append that no transaction read":     {doneTxn(0, 1, appendOp("x", 1)), doneTxn(2, 3, appendOp("x", 2)), doneTxn(2, 3, appendOp("y", 3))},
		"append on what was read, not read":   {doneTxn(0, 1, appendOp("x", 1)), doneTxn(2, 3, readOp("x", 1), appendOp("x", 2))},
		"appends in any order, not read": {doneTxn(0, 9, readOp("x"), appendOp("x", 1)),
			doneTxn(0, 9, appendOp("x", 2)), doneTxn(0, 9, appendOp("x", 3)), doneTxn(0, 9, readOp("x"))},
		"unknown and never executed": {unknownTxn(0, appendOp("x", 1)), doneTxn(2, 3, readOp("x"))},
		"unknown and executed":       {unknownTxn(0, appendOp("x", 1)), doneTxn(2, 3, readOp("x", 1))},
		"unknown and executed late":  {unknownTxn(0, appendOp("x", 1)), doneTxn(2, 3, readOp("x")), doneTxn(4, 5, readOp("x", 1))},
		"unknown, and known by another's read": {
			unknownTxn(0, appendOp("x", 1)), unknownTxn(0, readOp("x", 1), appendOp("y", 2)), doneTxn(2, 3, readOp("y", 2)), doneTxn(4, 5, readOp("x", 1)),
		},
		"unknown and not executed, with a read that was never true": {
			unknownTxn(0, readOp("y", 5, 4), appendOp("x", 1)), doneTxn(0, 9, appendOp("y", 4)), doneTxn(0, 9, readOp("x")),
		},
		"failed, and not seen": {failedTxn(0, 1, appendOp("x", 1)), doneTxn(2, 3, readOp("x"))},
		"failed, after a read": {doneTxn(0, 1, appendOp("x", 1)), failedTxn(2, 3, readOp("x"), appendOp("x", 2)), doneTxn(4, 5, readOp("x", 1))},
		"revisions": {txnAtRevision(7, appendOp("x", 1)), txnAtRevision(7, readOp("x", 1)), txnAtRevision(6, readOp("x")),
			txnAtRevision(8, readOp("x", 1), appendOp("x", 2)), doneTxn(0, 9, readOp("x", 1, 2)), txnAtRevision(1, readOp("y"))},
		"many keys in one": {doneTxn(0, 9, appendOp("x", 1), appendOp("y", 1)),
			doneTxn(0, 9, readOp("x"), readOp("y")), doneTxn(0, 9, readOp("x", 1), readOp("y", 1))},
		"a transaction without any steps": {doneTxn(0, 1), unknownTxn(0), failedTxn(0, 1)},
	}

	for about, txns := range cases {
		if err := Check(separateClients(txns)); err != nil {
			t.Errorf("%s: %v", about, err)
		}
	}
}

// TestTxnsOfOneClient checks that transactions of one client are ordered even if no time passes between them.
func TestTxnsOfOneClient(t *testing.T) {
	txns := []history.Txn{doneTxn(0, 5, appendOp("x", 1)), doneTxn(5, 5, readOp("x")), doneTxn(5, 6, readOp("x", 1))}
	var anomaly *AnomalyError
	if err := Check(txns); !errors.As(err, &anomaly) || anomaly.Name != ReadSkew+RealTimeSuffix {
		t.Error(err)
	} else if want := "T0 returned at 5ns, and then the same client called T1"; !strings.Contains(err.Error(), want) {
		t.Errorf("not in the explanation: %s\n%v", want, err)
	}
	txns[0].Outcome = history.Unknown
	if err := Check(txns); err != nil {
		t.Error(err)
	}
}

// TestInvalidHistory checks that an invalid history gives an error, which is not an anomaly.
func TestInvalidHistory(t *testing.T) {
	cases := map[string][]history.Txn{
		"1 is appended to x by T0 and by T1": {doneTxn(0, 1, appendOp("x", 1)), failedTxn(0, 1, appendOp("x", 1))},
		"T0 returned before its call":        {doneTxn(2, 1, appendOp("x", 1))},
		"T0 is neither":                      {{Outcome: history.Rejected}},
	}
	for want, txns := range cases {
		err := Check(txns)
		var anomaly *AnomalyError
		if err == nil || errors.As(err, &anomaly) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
