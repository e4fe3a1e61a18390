package concurrency

// lockOwner is an owner of a reentrant lock.
type lockOwner struct{ lock, owner string }

// holdCount is how often an owner holds a reentrant lock. The first request determines whether it is shared.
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
	if t := s.holds[key]; t == nil || t.token != h.token {
		s.holds[key] = &holdCount{token: h.token, shared: shared}
	}
	s.holds[key].count++
}

// dropHold records that a lock was released or lost.
func (s *Session) dropHold(h *Held) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := lockOwner{h.name, h.owner}
	if t := s.holds[key]; t != nil && t.token == h.token {
		t.count--
		if t.count == 0 {
			delete(s.holds, key)
		}
	}
}

// holdsShared reports whether the owner shares the lock with others.
func (s *Session) holdsShared(lock, owner string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.holds[lockOwner{lock, owner}]
	return t != nil && t.shared
}
