package dedupe

import "sort"

// minWindowRecords is the minimum capacity of a window that has outgrown its first record.
const minWindowRecords = 8

// window holds the records of one client in the order of seq. Clients number their
// operations without gaps and acknowledge the oldest first. So records are added at the end
// and removed at the front, and the position of a record follows from its number.
type window struct {
	buf  []Record
	head int // where the live records begin in buf
}

func (w *window) liveRecords() []Record { return w.buf[w.head:] }

// find returns the position of seq among the live records, or its insertion point.
func (w *window) find(seq uint64) (pos int, ok bool) {
	live := w.liveRecords()
	n := len(live)
	if n == 0 || seq > live[n-1].Seq {
		return n, false
	}
	if seq < live[0].Seq {
		return 0, false
	}

	// Without gaps between the numbers, the record is exactly at guess. With gaps, it is further left.
	guess := seq - live[0].Seq
	if guess < uint64(n) {
		if live[guess].Seq == seq {
			return int(guess), true
		}
		n = int(guess)
	}
	pos = sort.Search(n, func(i int) bool { return live[i].Seq >= seq })
	return pos, pos < len(live) && live[pos].Seq == seq
}

// put adds r, or replaces the record of the same seq. It reports whether it added one.
func (w *window) put(r Record) bool {
	pos, ok := w.find(r.Seq)
	if ok {
		w.liveRecords()[pos] = r
		return false
	}

	w.makeSpace()
	w.buf = append(w.buf, Record{})
	live := w.liveRecords()
	copy(live[pos+1:], live[pos:])
	live[pos] = r
	return true
}

// makeSpace makes space for one more record. It moves the live records to the front only
// when at least half of the buffer is free, so that put stays cheap.
func (w *window) makeSpace() {
	// Most idempotent requests have a single record, for which append allocates just enough.
	if len(w.buf) < cap(w.buf) || w.buf == nil {
		return
	}

	live := w.liveRecords()
	size := max(minWindowRecords, 2*len(live))
	if size > cap(w.buf) || size <= cap(w.buf)/4 {
		w.buf = append(make([]Record, 0, size), live...)
	} else {
		n := copy(w.buf, live)
		w.buf = w.buf[:n]
	}
	w.head = 0
}

// removeUpTo removes the records up to seq. It returns their count and their highest FirstRev.
func (w *window) removeUpTo(seq uint64) (n int, firstRev uint64) {
	for _, r := range w.liveRecords() {
		if r.Seq > seq {
			break
		}
		firstRev = max(firstRev, r.FirstRev)
		n++
	}
	w.head += n
	w.resetIfEmpty()
	return n, firstRev
}

// removeBelow removes the records whose FirstRev is below floor. It returns their count, and the lowest remaining FirstRev
// (noRevision if the window is empty).
func (w *window) removeBelow(floor uint64) (n int, oldest uint64) {
	live := w.liveRecords()
	oldest = noRevision
	kept := 0
	for i := range live {
		if live[i].FirstRev < floor {
			continue
		}
		oldest = min(oldest, live[i].FirstRev)
		if kept != i {
			live[kept] = live[i]
		}
		kept++
	}

	n = len(live) - kept
	w.buf = w.buf[:w.head+kept]
	w.resetIfEmpty()
	return n, oldest
}

// resetIfEmpty starts again at the front of the buffer when the window is empty.
func (w *window) resetIfEmpty() {
	if w.head == len(w.buf) {
		w.buf = w.buf[:0]
		w.head = 0
	}
}
