package queue

// A limit on the messages in flight bounds the running timers of a queue. Counting those would not be enough:
//
//  1. With a limit of 1, the delivery of A times out.
//  2. A take passes over A, for example because the leader has not seen that yet, and delivers B.
//  3. The consumer of A renews it. A renewal does not know the limit, and cannot fail merely for being late, because slow pops rely on it.
//
// So a message that has timed out keeps its slot for its own next delivery, which precedes all waiting messages anyway. If all takes have
// the limit, it therefore bounds the taken messages, and no renewal can exceed it.

// spareKeys is how many keys a count reads beyond its limit, because some may not count.
const spareKeys = 4

// Capacity returns how many messages a take may deliver under a limit, if it begins with this many that have timed out.
func (p Prefix) Capacity(read Reader, limit, expired int) (int, error) {
	taken, err := p.countUndelayed(read, Taken, limit, func(e Entry) bool {
		_, isMessage := p.IDOf(e.Key)
		return isMessage
	})
	if err != nil {
		return 0, err
	}
	if taken < limit || expired == 0 {
		return expired + limit - taken, nil
	}

	// Consumers with no limit, or a higher one, may have taken more.
	inFlight, err := p.CountInFlight(read, limit)
	return min(expired, limit-inFlight), err
}

// CountInFlight counts the running visibility timeouts of the queue, up to limit. A delivery that has timed out has none.
func (p Prefix) CountInFlight(read Reader, limit int) (int, error) {
	return p.countUndelayed(read, Timers, limit, func(e Entry) bool { return e.Lease != 0 && isHex(e.Key[len(p)+len(Timers):]) })
}

// countUndelayed counts keys in a part of the queue, up to limit. It reads no value, and no key of a delayed message.
func (p Prefix) countUndelayed(read Reader, part string, limit int, counts func(Entry) bool) (count int, _ error) {
	for from, to := p.Key(part, ""), p.Key(part, Delayed); from < to && count < limit; {
		page, more, err := read(from, to, limit-count+spareKeys, false /* withValues */)
		if err != nil {
			return 0, err
		}
		for _, e := range page {
			if counts(e) {
				count++
			}
		}
		if !more || len(page) == 0 {
			break
		}
		from = p.After(page[len(page)-1].Key)
	}
	return min(count, limit), nil
}
