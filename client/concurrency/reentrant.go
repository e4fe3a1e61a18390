package concurrency

// lockOwner is an owner of a reentrant lock.
type lockOwner struct{ lock, owner string }

// acquisitionCount counts an owner's acquisitions of a reentrant lock. The first acquisition determines whether it is shared.
type acquisitionCount struct {
	token  uint64
	shared bool
	count  int
}

// addAcquisition records that a reentrant lock was acquired.
func (s *Session) addAcquisition(h *Held, shared bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := lockOwner{h.name, h.owner}
	if acquired := s.acquisitions[key]; acquired == nil || acquired.token != h.token {
		s.acquisitions[key] = &acquisitionCount{token: h.token, shared: shared}
	}
	s.acquisitions[key].count++
}

// dropAcquisition records that a lock was released or lost.
func (s *Session) dropAcquisition(h *Held) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := lockOwner{h.name, h.owner}
	if acquired := s.acquisitions[key]; acquired != nil && acquired.token == h.token {
		acquired.count--
		if acquired.count == 0 {
			delete(s.acquisitions, key)
		}
	}
}

// holdsShared reports whether the owner holds the lock in shared mode.
func (s *Session) holdsShared(lock, owner string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	acquired := s.acquisitions[lockOwner{lock, owner}]
	return acquired != nil && acquired.shared
}
