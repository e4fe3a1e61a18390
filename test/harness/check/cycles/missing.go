package cycles

import "github.com/kvd-io/kvd/test/harness/history"

// assignWriters sets the fields of each list that need all reads: the writers of its elements, the appends that were
// never read, and the last read. By now, all reads of a list are known to be prefixes of its order.
func (o *observations) assignWriters() {
	for number := range o.lists {
		l := &o.lists[number]
		l.writers = make([]int, len(l.longestRead))
		var below *appendInfo
		for i, value := range l.longestRead {
			a := o.appends[element{number, value}]
			l.writers[i] = a.txn
			if below != nil && a.txn == below.txn && a.step < below.step {
				o.reportAnomaly(IncompatibleOrder, []int{a.txn, l.longestReadTxn}, "T%d read %s as %v, but T%d appended %d before %d",
					l.longestReadTxn, l.key, l.longestRead, a.txn, value, l.longestRead[i-1])
			}
			below = a
		}
	}

	for t, x := range o.txns {
		if !o.committed[t] {
			continue
		}
		for _, m := range x.Ops {
			if m.Kind != history.Append {
				continue
			}
			number := o.listIndex[m.Key]
			l := &o.lists[number]
			alreadyListed := len(l.writersNeverRead) > 0 && l.writersNeverRead[len(l.writersNeverRead)-1] == t
			if o.appends[element{number, m.Element}].orderIndex < 0 && !alreadyListed {
				l.writersNeverRead = append(l.writersNeverRead, t)
			}
		}
	}

	for i := range o.reads {
		r := &o.reads[i]
		last := &o.lists[r.list].lastRead
		if *last == nil || o.txns[r.txn].CalledAt > o.txns[(*last).txn].CalledAt {
			*last = r
		}
	}
}

// findMissing reports reads that lack an element which they should have returned.
func (o *observations) findMissing() {
	for _, r := range o.reads {
		n := len(r.elements)
		if n == 0 {
			continue
		}
		l := &o.lists[r.list]
		if a := o.appends[element{r.list, r.elements[n-1]}]; !a.lastOfTxn {
			o.reportAnomaly(IntermediateRead, []int{r.txn, a.txn}, "T%d read %s as %v, but T%d, which appended %d, appended more to it",
				r.txn, l.key, r.elements, a.txn, r.elements[n-1])
		}
	}

	for t, x := range o.txns {
		if x.Outcome != history.Done {
			continue
		}
		for _, m := range x.Ops {
			if m.Kind == history.Append {
				o.checkLostWrite(t, o.listIndex[m.Key], m.Element)
			}
		}
	}
}

// checkLostWrite reports an anomaly if the last read of a list lacks an element whose append had returned before the read
// was called.
func (o *observations) checkLostWrite(t, number, value int) {
	l := &o.lists[number]
	orderIndex := o.appends[element{number, value}].orderIndex
	if l.lastRead == nil || l.lastRead.txn == t || o.txns[t].ReturnedAt >= o.txns[l.lastRead.txn].CalledAt {
		return
	}
	switch last := l.lastRead; {
	case orderIndex < 0:
		o.reportAnomaly(LostWrite, []int{t, last.txn},
			"T%d appended %d to %s and returned at %v; no read has it, not even that of T%d, called at %v, which read %v",
			t, value, l.key, o.txns[t].ReturnedAt, last.txn, o.txns[last.txn].CalledAt, last.elements)
	case orderIndex >= len(last.elements):
		o.reportAnomaly(LostWrite, []int{t, last.txn, l.longestReadTxn},
			"T%d appended %d to %s and returned at %v; T%d read %v, but the last read, of T%d, called at %v, is %v",
			t, value, l.key, o.txns[t].ReturnedAt, l.longestReadTxn, l.longestRead, last.txn, o.txns[last.txn].CalledAt, last.elements)
	}
}
