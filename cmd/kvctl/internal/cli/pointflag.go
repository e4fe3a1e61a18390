package cli

import (
	"errors"
	"time"

	"github.com/kvd-io/kvd/proto/revision/pointintime"
)

// PointFlag is a point in time. An age counts from the moment at which the flag is parsed.
type PointFlag struct {
	pointintime.Point
	MayBeFuture bool
	text        string
}

// PointFormats completes the help of a PointFlag.
const PointFormats = `a revision, a timestamp such as "2026-12-20 14:03" (local time), or an age such as 5m`

// IsSet reports whether the flag was given.
func (p *PointFlag) IsSet() bool { return p.text != "" }

// Type implements pflag.Value.
func (p *PointFlag) Type() string { return "time" }

// String implements pflag.Value.
func (p *PointFlag) String() string { return p.text }

// Set implements pflag.Value.
func (p *PointFlag) Set(text string) error {
	now := time.Now()
	point, err := pointintime.Parse(text, now, time.Local) //nolint:gosmopolitan // the user's own zone
	if err != nil {
		return err
	}
	if point.IsFuture(now) && !p.MayBeFuture {
		return errors.New("it is in the future")
	}
	p.Point = point
	p.text = text
	return nil
}
