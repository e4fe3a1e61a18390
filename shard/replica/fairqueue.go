package replica

// lightBytes is how much a user may write in a row and still take priority over heavier writers.
const lightBytes = maxEntryBytes / 8

// fairQueue orders the groups of commands that wait for a shard's proposer. Groups of one user keep their order. Light
// writers go first, up to half of an entry. The others are served round-robin, one entry's size at a time. So one user's
// long queue does not delay other users.
type fairQueue struct {
	users map[string]*userQueue // all users in light and heavy; none has an empty queue
	light []*userQueue          // ordered by arrival
	heavy []*userQueue          // the first one has the current turn
	count int                   // number of queued groups
	bytes int
}

// userQueue holds one user's queued groups.
type userQueue struct {
	user       string
	items      []*proposal
	bytes      int
	takenBytes int // bytes taken in the current turn
}

// add appends a group to the queue of its user.
func (q *fairQueue) add(p *proposal) {
	u := q.queueOf(p)
	u.items = append(u.items, p)
	q.adjust(u, p.size, 1 /* count */)
}

// queueOf returns the queue for a group, and creates it if necessary. The caller must add the group, because no queue
// may stay empty.
func (q *fairQueue) queueOf(p *proposal) *userQueue {
	u := q.users[p.call.User]
	if u != nil {
		return u
	}

	u = &userQueue{user: p.call.User}
	q.users[p.call.User] = u
	if p.size <= lightBytes {
		q.light = append(q.light, u)
	} else {
		q.heavy = append(q.heavy, u)
	}
	return u
}

func (q *fairQueue) adjust(u *userQueue, size, count int) {
	u.bytes += size
	q.bytes += size
	q.count += count
}

// takeBatch removes a batch of groups. Their total size is at most maxBytes, but the first group of a heavy user is always
// included, whatever its size. Otherwise small groups could starve it.
func (q *fairQueue) takeBatch(maxBytes int) (batch []*proposal) {
	size := 0
	takeFrom := func(u *userQueue) {
		p := u.items[0]
		u.items = u.items[1:]
		u.takenBytes += p.size
		q.adjust(u, -p.size, -1 /* count */)
		batch = append(batch, p)
		size += p.size
		if len(u.items) == 0 {
			delete(q.users, u.user)
		}
	}

	// Light users get half of the batch, or all of it if there are no heavy users.
	for len(q.light) > 0 {
		limit := maxBytes
		if len(q.heavy) > 0 {
			limit = maxBytes / 2
		}
		if size >= limit {
			break
		}

		u := q.light[0]
		if u.takenBytes+u.items[0].size > lightBytes {
			u.takenBytes = 0
			q.light = q.light[1:]
			q.heavy = append(q.heavy, u)
			continue
		}

		takeFrom(u)
		if len(u.items) == 0 {
			q.light = q.light[1:]
		}
	}

	// Heavy users fill the rest, round-robin.
	tookHeavy := false
	for len(q.heavy) > 0 {
		u := q.heavy[0]
		if tookHeavy && size+u.items[0].size > maxBytes {
			break
		}
		takeFrom(u)
		tookHeavy = true

		switch {
		case len(u.items) == 0:
			q.heavy = q.heavy[1:]
		case u.takenBytes >= maxBytes:
			u.takenBytes = 0
			q.heavy = append(q.heavy[1:], u)
		}
	}

	return batch
}

// putBack returns groups to the heads of their users' queues.
func (q *fairQueue) putBack(batch []*proposal) {
	behind := make(map[*userQueue][]*proposal)
	for _, p := range batch {
		u := q.queueOf(p)
		if _, known := behind[u]; !known {
			behind[u] = u.items
			u.items = nil
		}
		u.items = append(u.items, p)
		q.adjust(u, p.size, 1 /* count */)
	}
	for u, items := range behind { // the order does not matter: each entry is another user's queue
		u.items = append(u.items, items...)
	}
}

// remove removes and returns the groups for which gone returns true.
func (q *fairQueue) remove(gone func(*proposal) bool) (removed []*proposal) {
	var kept []*proposal
	for _, queues := range [][]*userQueue{q.light, q.heavy} {
		for _, u := range queues {
			for _, p := range u.items {
				if gone(p) {
					removed = append(removed, p)
				} else {
					kept = append(kept, p)
				}
			}
		}
	}

	*q = newFairQueue()
	for _, p := range kept {
		q.add(p)
	}
	return removed
}

func newFairQueue() fairQueue { return fairQueue{users: make(map[string]*userQueue)} }
