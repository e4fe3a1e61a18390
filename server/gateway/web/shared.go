package web

import "sync"

// sharedValues holds the state that concurrent requests with the same key share. The zero value is ready for use.
type sharedValues[K comparable, V any] struct {
	mu    sync.Mutex // guards byKey and the request counts
	byKey map[K]*sharedValue[V]
}

type sharedValue[V any] struct {
	value    V
	requests int
}

// join returns the value for a key. The first request creates it, and it is dropped when the last one leaves.
func (s *sharedValues[K, V]) join(key K, create func() V) (_ V, leave func()) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.byKey == nil {
		s.byKey = make(map[K]*sharedValue[V])
	}
	shared := s.byKey[key]
	if shared == nil {
		shared = &sharedValue[V]{value: create()}
		s.byKey[key] = shared
	}
	shared.requests++

	return shared.value, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		shared.requests--
		if shared.requests == 0 {
			delete(s.byKey, key)
		}
	}
}
