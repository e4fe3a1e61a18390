package cycles

import (
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/test/harness/history"
)

// element identifies an element by the number of its list and its value.
type element struct{ list, value int }

// appendInfo describes the append of an element.
type appendInfo struct {
	txn        int  // index of the transaction
	step       int  // index in its steps
	lastOfTxn  bool // the transaction appended nothing more to this list
	orderIndex int  // index in list.longestRead; -1: the element was never read
}

// list is what the history shows about the list at one key.
type list struct {
	key              string
	longestRead      []int // longest version that was read, which gives the order of the elements
	longestReadTxn   int   // transaction that read it
	writers          []int // transactions that appended the elements of longestRead
	writersNeverRead []int // committed transactions with an append that was never read
	lastRead         *read // the read with the latest call; nil: none
}

// read is the version of a list that a committed transaction read.
type read struct {
	txn, list int
	elements  []int // without the elements that the transaction itself had appended
}

// observations has the appends and reads of a history, and what directly follows from them.
type observations struct {
	txns      []history.Txn
	lists     []list
	listIndex map[string]int // index in lists, by key
	appends   map[element]*appendInfo
	// committed has the transactions that are Done, and those with an unknown outcome whose elements a committed one
	// has read.
	committed   []bool
	unprocessed []int // committed transactions whose reads were not processed yet
	reads       []read
	anomalies   anomalies
}

// observe collects all appends, and processes the reads of the committed transactions.
func observe(txns []history.Txn) (*observations, error) {
	o := &observations{
		txns:      txns,
		listIndex: make(map[string]int),
		appends:   make(map[element]*appendInfo),
		committed: make([]bool, len(txns)),
		anomalies: make(anomalies),
	}
	for t := range txns {
		if err := o.addAppends(t); err != nil {
			return nil, err
		}
	}

	for t, x := range txns {
		if x.Outcome == history.Done {
			o.markCommitted(t)
		}
		for len(o.unprocessed) > 0 {
			next := o.unprocessed[len(o.unprocessed)-1]
			o.unprocessed = o.unprocessed[:len(o.unprocessed)-1]
			o.processReads(next)
		}
	}
	return o, nil
}

// addAppends adds the appends of a transaction. It returns an error if the history is not valid.
func (o *observations) addAppends(t int) error {
	x := o.txns[t]
	switch {
	case x.Outcome == history.Rejected:
		return fmt.Errorf("transaction T%d is neither done, unknown nor failed: %v", t, x)
	case x.Outcome == history.Done && x.ReturnedAt < x.CalledAt:
		return fmt.Errorf("transaction T%d returned before its call: %v", t, x)
	}

	latest := make(map[int]*appendInfo, 1)
	for step, m := range x.Ops {
		l, ok := o.listIndex[m.Key]
		if !ok {
			l = len(o.lists)
			o.listIndex[m.Key] = l
			o.lists = append(o.lists, list{key: m.Key, longestReadTxn: -1})
		}
		if m.Kind != history.Append {
			continue
		}

		e := element{l, m.Element}
		if other := o.appends[e]; other != nil {
			return fmt.Errorf("%d is appended to %s by T%d and by T%d", m.Element, m.Key, other.txn, t)
		}
		if before := latest[l]; before != nil {
			before.lastOfTxn = false
		}
		a := &appendInfo{txn: t, step: step, lastOfTxn: true, orderIndex: -1}
		o.appends[e], latest[l] = a, a
	}
	return nil
}

func (o *observations) markCommitted(t int) {
	if !o.committed[t] {
		o.committed[t] = true
		o.unprocessed = append(o.unprocessed, t)
	}
}

// processReads processes the reads of a committed transaction.
func (o *observations) processReads(t int) {
	for _, m := range o.txns[t].Ops {
		if m.Kind == history.Read {
			o.mergeRead(t, o.listIndex[m.Key], m.List)
		}
	}
	for _, v := range o.listViews(t) {
		if v.wasRead {
			o.reads = append(o.reads, read{txn: t, list: v.list, elements: v.elements})
		}
	}
}

// mergeRead compares one read of a list with the longest version so far, and keeps the longer one. It checks only new
// elements, so that reads of a growing list take linear time in total.
func (o *observations) mergeRead(t, number int, elements []int) {
	l := &o.lists[number]
	known := len(l.longestRead)
	switch {
	case isPrefix(elements, l.longestRead):
		return
	case !isPrefix(l.longestRead, elements):
		o.checkElements(t, number, elements, 0)
		if twice, ok := firstDuplicate(elements); ok {
			o.reportAnomaly(DuplicateElement, []int{t}, "T%d read %s as %v, with %d twice", t, l.key, elements, twice)
			return
		}
		o.reportAnomaly(IncompatibleOrder, []int{l.longestReadTxn, t}, "T%d read %s as %v, and T%d read it as %v",
			l.longestReadTxn, l.key, l.longestRead, t, elements)
		return
	}

	o.checkElements(t, number, elements, known)
	l.longestRead, l.longestReadTxn = elements, t
	for i := known; i < len(elements); i++ {
		a := o.appends[element{number, elements[i]}]
		if a == nil {
			continue
		}
		if a.orderIndex >= 0 {
			o.reportAnomaly(DuplicateElement, []int{t, a.txn}, "T%d read %s as %v, with %d twice, which T%d appended once",
				t, l.key, elements, elements[i], a.txn)
		}
		a.orderIndex = i
	}
}

// checkElements checks the elements of a read, beginning at an index, and marks their transactions as committed.
func (o *observations) checkElements(t, number int, elements []int, from int) {
	key := o.lists[number].key
	below := o.failedAppend(number, elements, from-1)

	for i := from; i < len(elements); i++ {
		a := o.appends[element{number, elements[i]}]
		failed := o.failedAppend(number, elements, i)
		switch {
		case a == nil:
			o.reportAnomaly(GarbageRead, []int{t}, "T%d read %s as %v, but no transaction appended %d", t, key, elements, elements[i])
		case failed != nil:
			o.reportAnomaly(AbortedRead, []int{t, a.txn}, "T%d read %s as %v, but T%d, which appended %d, failed",
				t, key, elements, a.txn, elements[i])
		case below != nil:
			o.reportAnomaly(DirtyUpdate, []int{t, below.txn, a.txn},
				"T%d read %s as %v, where T%d appended %d on top of %d by T%d, which failed",
				t, key, elements, a.txn, elements[i], elements[i-1], below.txn)
		}

		if a != nil && failed == nil {
			o.markCommitted(a.txn)
		}
		below = failed
	}
}

// failedAppend returns the append of an element of a read if its transaction failed. Otherwise it returns nil.
func (o *observations) failedAppend(number int, elements []int, i int) *appendInfo {
	if i < 0 {
		return nil
	}
	a := o.appends[element{number, elements[i]}]
	if a == nil || o.txns[a.txn].Outcome != history.Failed {
		return nil
	}
	return a
}

func isPrefix(a, b []int) bool {
	return len(a) <= len(b) && slices.Equal(a, b[:len(a)])
}

func firstDuplicate(list []int) (int, bool) {
	seen := make(map[int]bool, len(list))
	for _, v := range list {
		if seen[v] {
			return v, true
		}
		seen[v] = true
	}
	return 0, false
}

// listView is what one transaction knows about one list.
type listView struct {
	list        int
	wasRead     bool  // the transaction has read the list
	elements    []int // what it read, without its own elements
	ownElements []int // elements that it has appended
}

// listViews returns the transaction's view of each list. It reports an anomaly if a step contradicts the steps before it.
func (o *observations) listViews(t int) []listView {
	var views []listView
	for _, m := range o.txns[t].Ops {
		number := o.listIndex[m.Key]
		i := slices.IndexFunc(views, func(v listView) bool { return v.list == number })
		if i < 0 {
			i = len(views)
			views = append(views, listView{list: number})
		}

		v := &views[i]
		if m.Kind == history.Append {
			v.ownElements = append(v.ownElements, m.Element)
			continue
		}

		others := len(m.List) - len(v.ownElements)
		switch {
		case others < 0 || !slices.Equal(m.List[others:], v.ownElements):
			o.reportAnomaly(SelfContradiction, []int{t}, "T%d appended %v to %s, and then read it as %v", t, v.ownElements, m.Key, m.List)
		case !v.wasRead:
			v.wasRead, v.elements = true, m.List[:others]
		case !slices.Equal(m.List[:others], v.elements):
			o.reportAnomaly(SelfContradiction, []int{t}, "T%d found %s to be %v, and then read it as %v", t, m.Key, v.elements, m.List)
		}
	}

	for _, v := range views {
		for _, e := range v.ownElements {
			if slices.Contains(v.elements, e) {
				o.reportAnomaly(SelfContradiction, []int{t}, "T%d found %d in %s before it appended it", t, e, o.lists[v.list].key)
			}
		}
	}
	return views
}
