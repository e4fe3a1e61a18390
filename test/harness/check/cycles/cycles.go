package cycles

import (
	"fmt"

	"github.com/kvd-io/kvd/test/harness/history"
)

// Names of anomalies. The first group can be found without a search for cycles. The second group are the cycles, in the
// order in which they are searched for. The name of a cycle ends in RealTimeSuffix if it needs the times of calls and
// returns: the history may then be serializable, but not strictly.
const (
	GarbageRead       = "garbage read"
	DuplicateElement  = "duplicate element"
	DirtyUpdate       = "dirty update"
	AbortedRead       = "G1a"
	SelfContradiction = "internal"
	IncompatibleOrder = "incompatible order"
	IntermediateRead  = "G1b"
	LostWrite         = "lost write"

	WriteCycle     = "G0"
	CircularFlow   = "G1c"
	ReadSkew       = "G-single"
	AntiDependent  = "G2"
	RealTimeSuffix = "-realtime"

	DecreasingRevision = "revisions"
)

// descriptions has the meaning of each name. The most severe anomalies come first.
var descriptions = []struct{ name, text string }{
	{GarbageRead, "a read returned an element that no transaction appended"},
	{DuplicateElement, "a read returned an element twice, which was appended once"},
	{DirtyUpdate, "a committed transaction appended to a list after an element of a failed one"},
	{AbortedRead, "a read returned an element of a failed transaction"},
	{SelfContradiction, "a transaction contradicts itself"},
	{IncompatibleOrder, "two reads of a key cannot be versions of the same list"},
	{IntermediateRead, "a read ends between two appends of one transaction"},
	{LostWrite, "the last read of a key lacks an element whose append was acknowledged before"},
	{WriteCycle, "the order of writes is a cycle"},
	{CircularFlow, "the order of writes and reads is a cycle"},
	{ReadSkew, "a transaction missed a write, but saw a later one"},
	{AntiDependent, "transactions missed each other's writes"},
	{DecreasingRevision, "a transaction does not have a higher revision than one before it"},
}

// AnomalyError is returned for a history that is not strictly serializable.
type AnomalyError struct {
	Name        string
	Explanation string // several lines, in which Tn is txns[n] of the history
	Txns        []int  // the transactions involved; if they are a cycle, each comes before the next one
}

func (e *AnomalyError) Error() string { return e.Name + ": " + e.Explanation }

// Check returns nil if the transactions are strictly serializable. Otherwise it returns an *AnomalyError for one of
// the most severe anomalies. Any other error means that txns is not a valid history: an element is appended twice to
// its key, or a transaction returns before its call.
//
// The transactions of each client must be in the order of their calls, and must not overlap.
func Check(txns []history.Txn) error {
	o, err := observe(txns)
	if err != nil {
		return fmt.Errorf("check transactions: %w", err)
	}
	if worst := o.anomalies.mostSevere(); worst != nil {
		return worst
	}

	o.assignWriters()
	o.findMissing()
	if worst := o.anomalies.mostSevere(); worst != nil {
		return worst
	}

	g := buildGraph(o)
	cycle := g.findCycle(edgeKindsBySeverity)
	if cycle == nil {
		if violation := o.revisionViolation(g); violation != nil {
			return violation
		}
		return nil
	}

	anomaly := o.explainCycle(cycle)
	if len(cycle) > readableCycleLength {
		if shorter := g.findCycle([]edgeKind{everyKind}); len(shorter) < len(cycle) {
			anomaly.Explanation += fmt.Sprintf("and in fewer transactions, %v", o.explainCycle(shorter))
		}
	}
	return anomaly
}

// readableCycleLength is the length up to which a cycle is easy to read. For a longer one, Check also shows the shortest
// cycle, even if that is less severe.
const readableCycleLength = 3

// anomalies has the first anomaly of each name.
type anomalies map[string]*AnomalyError

func (a anomalies) mostSevere() *AnomalyError {
	for _, m := range descriptions {
		if e := a[m.name]; e != nil {
			return e
		}
	}
	return nil
}
