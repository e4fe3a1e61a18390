package concurrency

// lockOwner is an owner of a reentrant lock.
type lockOwner struct{ lock, owner string }

// holdCount counts an owner's acquisitions of a reentrant lock. The first acquisition determines whether it is shared.
type holdCount struct {
	token  uint64
	shared bool
	count  int
}

// addHold records that a reentrant lock was acquired.
func (s *Session) addHold(h *Held, shared bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := lockOwner{h.name, h.owner}
	if hold := s.holds[key]; hold == nil || hold.token != h.token {
		s.holds[key] = &holdCount{token: h.token, shared: shared}
	}
	s.holds[key].count++
}

// dropHold records that a lock was released or lost.
func (s *Session) dropHold(h *Held) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := lockOwner{h.name, h.owner}
	if hold := s.holds[key]; hold != nil && hold.token == h.token {
		hold.count--
		if hold.count == 0 {
			delete(s.holds, key)
		}
	}
}

// holdsShared reports whether the owner holds the lock in shared mode.
func (s *Session) holdsShared(lock, owner string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	hold := s.holds[lockOwner{lock, owner}]
	return hold != nil && hold.shared
}
