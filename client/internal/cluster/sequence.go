package cluster

import (
	"crypto/rand"
	"encoding/binary"
	"math/bits"
	"sync"
	"time"
)

// seqWindow is the maximum distance between the lowest outstanding sequence number and the next one. It bounds the
// cluster's deduplication state per sequence space. A full space is replaced by a new one.
const seqWindow = 8192

// maxStuckTime is how long a write with an unknown outcome may keep a space from acknowledging later ones. Most such writes are
// never settled, and the cluster would keep the records of all that follow until they expire.
const maxStuckTime = time.Second

// seqSpace is a sequence space: a client ID and the sequence numbers that identify its writes. Each shard has a current
// space, which numbers new writes.
//
// All attempts of a write carry the same identity: the client ID, a sequence number, and a first revision, which the
// client knew before the first attempt. The cluster records the outcome under the ID and number, and returns it to a retry
// instead of executing the write again. The first revision tells it whether such a record may already have expired.
//
// Requests also carry ackedUpTo, so that the cluster can drop records. If 1 to 5 were issued and 1, 2 and 4 are finished,
// it is 2. Once 3 finishes, it jumps to 4.
type seqSpace struct {
	clientID uint64
	keyOwner uint64 // see kvdpb.Attempt
	isShared bool   // other processes use the same numbers, so none is issued or acknowledged; see SharedSequence

	mu               sync.Mutex // guards the fields below
	next             uint64     // the next number; the first is 1
	lowestUnfinished uint64     // the lowest number that may still be sent; equal to next if there is none
	lastUnsettled    uint64     // the highest number of a write that has ended with an unknown outcome
	stuckAt          uint64     // lowestUnfinished, when needsReplacement last found it at or below lastUnsettled
	stuckSince       time.Time  // when it first found that value
	// finished is a circular bitmap of the numbers in [lowestUnfinished, next), indexed modulo seqWindow. It is nil if isShared.
	finished *[seqWindow / 64]uint64
}

// newSeqSpace returns a space with a random client id.
func newSeqSpace() *seqSpace {
	s := &seqSpace{next: 1, lowestUnfinished: 1, finished: new([seqWindow / 64]uint64)}
	for s.clientID == 0 { // 0 means that there is no identity
		var b [8]byte
		_, _ = rand.Read(b[:]) // it never fails
		s.clientID = binary.LittleEndian.Uint64(b[:])
	}
	return s
}

// newReplacementSpace is newSeqSpace for a client that has written before. It skips and acknowledges the first number, because a
// shard counts the writes of a client that has acknowledged nothing against its user's share of new clients.
func newReplacementSpace() *seqSpace {
	s := newSeqSpace()
	s.finish(s.issue())
	return s
}

// full reports whether no number can be issued until a write finishes.
func (s *seqSpace) full() bool { return s.next-s.lowestUnfinished >= seqWindow }

// needsReplacement reports whether new writes should use another space. The caller holds mu.
func (s *seqSpace) needsReplacement() bool {
	if s.lowestUnfinished > s.lastUnsettled {
		return s.full()
	}

	if s.stuckAt != s.lowestUnfinished {
		s.stuckAt = s.lowestUnfinished
		s.stuckSince = time.Now()
	}
	return time.Since(s.stuckSince) >= maxStuckTime || s.full()
}

// noteUnsettled records that a write will stay unfinished, unless its caller settles it.
func (s *seqSpace) noteUnsettled(seq uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastUnsettled = max(s.lastUnsettled, seq)
}

// issue returns the next number. The caller holds mu, and the space is not full.
func (s *seqSpace) issue() uint64 {
	seq := s.next
	s.next++
	s.finished[seq%seqWindow/64] &^= 1 << (seq % 64)
	return seq
}

// finish records that the write with the number seq will never be sent again. The caller holds mu.
func (s *seqSpace) finish(seq uint64) {
	if seq < s.lowestUnfinished || seq >= s.next {
		return
	}
	s.finished[seq%seqWindow/64] |= 1 << (seq % 64)

	// Advance lowestUnfinished past consecutive finished numbers, one word at a time.
	for s.lowestUnfinished < s.next {
		offset := s.lowestUnfinished % 64
		word := s.finished[s.lowestUnfinished%seqWindow/64] >> offset
		trailingOnes := uint64(bits.TrailingZeros64(^word))
		run := min(trailingOnes, 64-offset)
		if run == 0 {
			return
		}
		s.lowestUnfinished = min(s.lowestUnfinished+run, s.next)
	}
}

// lockAndFinish is finish for callers that do not hold mu.
func (s *seqSpace) lockAndFinish(seq uint64) {
	s.mu.Lock()
	s.finish(seq)
	s.mu.Unlock()
}

// ackedUpTo returns the highest number up to which all writes have finished. The caller holds mu.
func (s *seqSpace) ackedUpTo() uint64 { return s.lowestUnfinished - 1 }
