package authz

import (
	"cmp"
	"context"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
)

const (
	// maxCallerRecords bounds the records. See evict.
	maxCallerRecords = 1024
	// callerRecordTTL is how long a caller is remembered. Denials are counted over a sliding window of this length, in
	// callerRecordParts buckets.
	callerRecordTTL   = time.Hour
	callerRecordParts = 12
	// Client versions and denial messages are truncated to these lengths.
	maxVersionBytes = 64
	maxExampleBytes = 512
)

// callerRecords tracks the clients that were denied a request, or that use plaintext although the node supports TLS.
type callerRecords struct {
	startTime time.Time

	mu   sync.Mutex // guards byID
	byID map[callerID]*callerRecord
}

// callerID identifies a caller to an operator, who has to find it to give it credentials or permissions.
type callerID struct {
	user      string
	address   string
	version   string
	plaintext bool
}

type callerRecord struct {
	lastSeen         time.Time
	plainStreams     int                       // open streams without TLS
	denials          [callerRecordParts]uint64 // count for each part of callerRecordTTL, newest first
	currentPart      int64                     // number of the current part
	latestDenialText string
}

// addDenial counts a denial. In observe mode, these are the denials that would happen if authentication were enabled.
func (r *callerRecords) addDenial(c *Caller, denial *apierr.Error) {
	now := c.login.auth.now()
	id := c.login.callerID(c.Name())

	r.mu.Lock()
	defer r.mu.Unlock()
	rec := r.getOrAddRecord(id, now)
	rec.rotateDenials(now)
	rec.denials[0]++
	rec.latestDenialText = denial.Proto.Message
	if len(rec.latestDenialText) > maxExampleBytes {
		// Never truncate the suggested command, because its prefix might do something else.
		withoutAdvice, _, _ := strings.Cut(rec.latestDenialText, adminAdvice)
		rec.latestDenialText = truncate(withoutAdvice, maxExampleBytes)
	}
}

// addPlaintext records plaintext activity. streamDelta is 0 for a unary request, 1 when a stream opens and -1 when it
// closes.
func (r *callerRecords) addPlaintext(id callerID, now time.Time, streamDelta int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	rec := r.getOrAddRecord(id, now)
	rec.plainStreams = max(0, rec.plainStreams+streamDelta)
}

// getOrAddRecord returns the record of a caller who is active now. The caller holds mu.
func (r *callerRecords) getOrAddRecord(id callerID, now time.Time) *callerRecord {
	rec := r.byID[id]
	if rec == nil {
		if len(r.byID) >= maxCallerRecords {
			r.evict(now)
		}
		if r.byID == nil {
			r.byID = make(map[callerID]*callerRecord)
		}
		rec = new(callerRecord)
		r.byID[id] = rec
	}
	rec.lastSeen = now
	return rec
}

// evict drops the least recently active record of the user with the most records. That way unauthenticated callers, who
// can claim any version, cannot evict the records of other users. The caller holds mu.
func (r *callerRecords) evict(now time.Time) {
	maps.DeleteFunc(r.byID, func(_ callerID, rec *callerRecord) bool { return !rec.isRecent(now) })
	if len(r.byID) < maxCallerRecords {
		return
	}

	countByUser := make(map[string]int)
	for id := range r.byID {
		countByUser[id.user]++
	}

	var victim callerID
	var victimLastSeen time.Time
	for id, rec := range r.byID {
		excess := countByUser[id.user] - countByUser[victim.user]
		tiedButOlder := excess == 0 && rec.lastSeen.Before(victimLastSeen)
		if victimLastSeen.IsZero() || excess > 0 || tiedButOlder {
			victim = id
			victimLastSeen = rec.lastSeen
		}
	}
	delete(r.byID, victim)
}

func (rec *callerRecord) isRecent(now time.Time) bool {
	return rec.plainStreams > 0 || now.Sub(rec.lastSeen) < callerRecordTTL
}

// rotateDenials advances the sliding window of denial counts to now.
func (rec *callerRecord) rotateDenials(now time.Time) {
	part := now.UnixNano() / int64(callerRecordTTL/callerRecordParts)
	passed := min(max(part-rec.currentPart, 0), callerRecordParts)
	copy(rec.denials[passed:], rec.denials[:])
	clear(rec.denials[:passed])
	rec.currentPart = max(part, rec.currentPart)
}

// RecentCallers returns the clients of the last hour that were denied or did not use TLS, and when recording began.
func (a *Authenticator) RecentCallers() (callers []*kvdpb.Caller, since time.Time) {
	return a.callerRecords.list(a.now()), a.callerRecords.startTime
}

// list returns all callers of the last hour.
func (r *callerRecords) list(now time.Time) []*kvdpb.Caller {
	r.mu.Lock()
	defer r.mu.Unlock()

	var list []*kvdpb.Caller
	for id, rec := range r.byID {
		if !rec.isRecent(now) {
			continue
		}

		rec.rotateDenials(now)
		pb := &kvdpb.Caller{
			User:      id.user,
			Address:   id.address,
			Version:   id.version,
			Plaintext: id.plaintext,
			LastMs:    uint64(rec.lastSeen.UnixMilli()),
		}
		for _, n := range rec.denials {
			pb.Refused += n
		}
		if pb.Refused > 0 {
			pb.Example = rec.latestDenialText
		}
		if rec.plainStreams > 0 {
			pb.LastMs = uint64(now.UnixMilli())
		}
		list = append(list, pb)
	}

	slices.SortFunc(list, func(a, b *kvdpb.Caller) int {
		return cmp.Or(cmp.Compare(a.User, b.User), cmp.Compare(a.Address, b.Address), cmp.Compare(a.Version, b.Version))
	})
	return list
}

// callerID returns the caller in the form in which operators see it. user is empty if the login failed.
func (l *Login) callerID(user string) callerID {
	host, _, err := net.SplitHostPort(l.addr)
	if err != nil {
		host = l.addr
	}
	return callerID{
		user:      cmp.Or(user, "?"),
		address:   host,
		version:   truncate(cmp.Or(l.clientVersion, l.userAgent), maxVersionBytes),
		plaintext: !l.overTLS && l.socketUser == "",
	}
}

// truncate shortens text to at most maxBytes without splitting a UTF-8 sequence.
func truncate(text string, maxBytes int) string {
	return strings.ToValidUTF8(text[:min(len(text), maxBytes)], "")
}

// recordPlaintext records a plaintext request or stream on a port that supports TLS. The caller must call ended when it
// finishes. Health probes are recorded too, because they will fail once TLS is required.
func (a *Authenticator) recordPlaintext(ctx context.Context, stream bool) (ended func()) {
	if !isPlaintextOnTLSPort(ctx) {
		return func() {}
	}
	return a.recordPlaintextLogin(a.Login(ctx), stream)
}

// RecordEtcdPlaintext is recordPlaintext for etcd's clients, which have metadata of their own.
func (a *Authenticator) RecordEtcdPlaintext(ctx context.Context, stream bool) (ended func()) {
	if !isPlaintextOnTLSPort(ctx) {
		return func() {}
	}
	l := a.Login(ctx)
	l.token = cmp.Or(MetadataValue(ctx, "token"), l.token)
	l.userAgent = "etcd client " + cmp.Or(MetadataValue(ctx, "client-api-version"), l.userAgent)
	return a.recordPlaintextLogin(l, stream)
}

// RecordHTTPPlaintext records an HTTP request without TLS.
func (a *Authenticator) RecordHTTPPlaintext(r *http.Request) {
	a.recordPlaintextLogin(a.httpLogin(r), false /* stream */)
}

// recordPlaintextLogin records a call or stream without TLS.
func (a *Authenticator) recordPlaintextLogin(l *Login, stream bool) (ended func()) {
	caller := l.identify(a.rules.CachedRules())
	id := l.callerID(caller.Name())
	if !stream {
		a.callerRecords.addPlaintext(id, a.now(), 0 /* streamDelta */)
		return func() {}
	}
	a.callerRecords.addPlaintext(id, a.now(), 1)
	return func() { a.callerRecords.addPlaintext(id, a.now(), -1) }
}

// isPlaintextOnTLSPort reports whether a request arrived in plaintext on a port that supports TLS.
func isPlaintextOnTLSPort(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return false
	}
	info, ok := p.AuthInfo.(grpctls.Info)
	return ok && !info.HasTLS()
}
