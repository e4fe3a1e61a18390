package consul

import (
	"maps"
	"sync"
)

// maxSharedResponses bounds the responses that are cached for a snapshot. Further ones are encoded for each caller.
const maxSharedResponses = 16

// jsonBody is an encoded response.
type jsonBody []byte

// responseCache holds the responses rendered from a snapshot. If a thousand callers wait for the same change, only one of
// them encodes the response.
type responseCache struct {
	mu        sync.Mutex                 // guards responses
	responses map[string]func() jsonBody // by call.cacheKey
}

func (rc *responseCache) getOrCreate(key string, render func() jsonBody) jsonBody {
	rc.mu.Lock()
	get := rc.responses[key]
	if get == nil {
		get = render
		if len(rc.responses) < maxSharedResponses {
			get = sync.OnceValue(render)
			rc.responses[key] = get
		}
	}
	rc.mu.Unlock()

	// Render outside the lock.
	return get()
}

// shareResponse returns the response that render builds from a snapshot. Calls that share the snapshot and have the same
// cacheKey share the response, too.
func (c *call) shareResponse(snap snapshot, render func() any) any {
	if snap.responses == nil {
		return render()
	}
	return snap.responses.getOrCreate(c.cacheKey(), func() jsonBody { return c.encode(render()) })
}

// cacheKey returns the parts of the request on which the response depends.
func (c *call) cacheKey() string {
	params := maps.Clone(c.params)
	for _, name := range []string{"index", "wait", "token"} {
		delete(params, name)
	}
	return c.request.URL.Path + "?" + params.Encode()
}
