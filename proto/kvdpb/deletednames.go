package kvdpb

import (
	"slices"
	"strings"
)

// Find returns the position of a name in Names, or where it belongs.
func (x *DeletedNames) Find(name string) (i int, found bool) {
	return slices.BinarySearchFunc(x.GetNames(), name, func(d *DeletedName, name string) int { return strings.Compare(d.GetName(), name) })
}

// SinceMs returns the Unix time before which a certificate with this name may belong to a deleted user, or 0.
func (x *DeletedNames) SinceMs(name string) uint64 {
	if i, found := x.Find(name); found {
		return max(x.Names[i].CertificatesSinceMs, x.DroppedSinceMs)
	}
	return x.GetDroppedSinceMs()
}

// Covers reports whether x rejects every certificate that other does.
func (x *DeletedNames) Covers(other *DeletedNames) bool {
	isMissing := func(d *DeletedName) bool { return x.SinceMs(d.GetName()) < d.GetCertificatesSinceMs() }
	return x.GetDroppedSinceMs() >= other.GetDroppedSinceMs() && !slices.ContainsFunc(other.GetNames(), isMissing)
}
