package cycles

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/test/harness/history"
)

// reportAnomaly stores an anomaly, unless there already is one with this name.
func (o *observations) reportAnomaly(name string, txns []int, format string, args ...any) {
	if o.anomalies[name] == nil {
		o.anomalies[name] = o.newAnomaly(name, txns, "  "+fmt.Sprintf(format, args...)+"\n")
	}
}

func (o *observations) newAnomaly(name string, txns []int, reasons string) *AnomalyError {
	var b strings.Builder
	base, strict := strings.CutSuffix(name, RealTimeSuffix)
	for _, m := range descriptions {
		if m.name == base {
			b.WriteString(m.text)
		}
	}
	if strict {
		b.WriteString(", given when they returned and were called")
	}
	b.WriteString("\n")

	listed := slices.Compact(slices.Sorted(slices.Values(txns)))
	for i, t := range listed {
		if i == maxShownTxns {
			fmt.Fprintf(&b, "  and %d more\n", len(listed)-i)
			break
		}
		fmt.Fprintf(&b, "  T%d = %v\n", t, o.txns[t])
	}

	b.WriteString("because\n" + reasons)
	return &AnomalyError{Name: name, Txns: txns, Explanation: b.String()}
}

// maxShownTxns is how many transactions of a long cycle are listed.
const maxShownTxns = 50

// explainCycle returns the anomaly of a cycle, with the reason for each edge.
func (o *observations) explainCycle(cycle []edge) *AnomalyError {
	var txns []int
	var reasons strings.Builder
	for i, e := range cycle {
		txns = append(txns, int(e.from))
		if i >= maxShownTxns && i < len(cycle)-1 {
			if i == maxShownTxns {
				fmt.Fprintf(&reasons, "  and so on, %d times\n", len(cycle)-1-i)
			}
			continue
		}
		fmt.Fprintf(&reasons, "  T%d is before T%d: %s", e.from, e.to, o.explainEdge(e))
		if i == len(cycle)-1 {
			reasons.WriteString(" - which closes the cycle")
		}
		reasons.WriteString("\n")
	}
	return o.newAnomaly(anomalyName(cycle), txns, reasons.String())
}

// anomalyName returns the name of a cycle, after Adya, "Weak Consistency: A Generalized Theory and Optimistic
// Implementations for Distributed Transactions", 1999.
func anomalyName(cycle []edge) string {
	count := make(map[edgeKind]int)
	for _, e := range cycle {
		count[e.kind]++
	}
	name := WriteCycle
	switch {
	case count[rw] > 1:
		name = AntiDependent
	case count[rw] == 1:
		name = ReadSkew
	case count[wr] > 0:
		name = CircularFlow
	}
	if count[rt] > 0 {
		name += RealTimeSuffix
	}
	return name
}

// explainEdge explains in words why one transaction comes before another.
func (o *observations) explainEdge(e edge) string {
	from, to := o.txns[e.from], o.txns[e.to]
	if e.kind == rt {
		if from.ReturnedAt == to.CalledAt {
			return fmt.Sprintf("T%d returned at %v, and then the same client called T%d", e.from, from.ReturnedAt, e.to)
		}
		return fmt.Sprintf("T%d returned at %v, before T%d was called at %v", e.from, from.ReturnedAt, e.to, to.CalledAt)
	}

	l := o.lists[e.list]
	index := int(e.orderIndex)
	if index == len(l.longestRead) {
		value := o.neverReadElement(int(e.to), int(e.list))
		after := fmt.Sprintf("without %d, which T%d appended: no read has it, so it came after all that was read", value, e.to)
		if e.kind == ww {
			return fmt.Sprintf("T%d appended %d to %s, where the longest read ends, %s", e.from, l.longestRead[index-1], l.key, after)
		}
		return fmt.Sprintf("T%d read %s as %s, %s", e.from, l.key, history.Abbreviate(l.longestRead), after)
	}

	switch e.kind {
	case ww:
		return fmt.Sprintf("T%d appended %d to %s, and T%d appended %d on top of it, as T%d read",
			e.from, l.longestRead[index-1], l.key, e.to, l.longestRead[index], l.longestReadTxn)
	case wr:
		return fmt.Sprintf("T%d appended %d to %s, and T%d read %s as %s",
			e.from, l.longestRead[index], l.key, e.to, l.key, history.Abbreviate(l.longestRead[:index+1]))
	default:
		return fmt.Sprintf("T%d read %s as %s, without %d, which T%d appended",
			e.from, l.key, history.Abbreviate(l.longestRead[:index]), l.longestRead[index], e.to)
	}
}

// neverReadElement returns an element that a transaction appended to a list and that was never read.
func (o *observations) neverReadElement(t, number int) int {
	for _, m := range o.txns[t].Ops {
		if m.Kind == history.Append && o.listIndex[m.Key] == number && o.appends[element{number, m.Element}].orderIndex < 0 {
			return m.Element
		}
	}
	return history.GarbageElement
}
