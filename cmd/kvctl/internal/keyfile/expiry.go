package keyfile

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/duration"
)

var (
	// expiryWordRE matches the names of columns and fields that cannot be ignored, because their keys might become permanent.
	expiryWordRE  = regexp.MustCompile(`(?i:(^|[^a-z])p?ttl|expir|time.?to.?live)|[a-z]T(TL|tl)`)
	punctuationRE = regexp.MustCompile(`[^\pL\d]`)
	// wholeNumberRE allows the decimals that spreadsheets add. Three of them could be a group of thousands.
	wholeNumberRE = regexp.MustCompile(`^(-?\d+)(?:[.,]00?)?$`)
)

// expiryFormats has the supported columns, by their names in lower case and without punctuation.
var expiryFormats = []struct {
	name  *regexp.Regexp
	parse func(string) (time.Time, error)
}{
	{regexp.MustCompile(`^(ttl|timetolive|expiresin)(s|secs?|seconds)?$`), ttlParser("s")},
	{regexp.MustCompile(`^(ttlms|pttl)$`), ttlParser("ms")},
	{regexp.MustCompile(`^(ttl)?expir(es?|y|ation)(at|time|date)?$`), line.ParseExpiry},
	{regexp.MustCompile(`^(ttl)?expir(es?|y|ation)(at|time|date)?utc$`), parseUTC},
}

// expiryColumn is the column of a CSV file that says when keys expire.
type expiryColumn struct {
	index int // -1 if there is none
	name  string
	parse func(string) (time.Time, error)
}

func findExpiryColumn(header []string) (expiryColumn, error) {
	column := expiryColumn{index: -1}
	for i, name := range header {
		if !expiryWordRE.MatchString(name) {
			continue
		}
		if column.index >= 0 {
			return column, fmt.Errorf("the columns %.40q and %.40q could both set the TTL: remove one", column.name, name)
		}

		column = expiryColumn{index: i, name: strings.TrimSpace(name)}
		letters := punctuationRE.ReplaceAllString(strings.ToLower(name), "")
		for _, format := range expiryFormats {
			if format.name.MatchString(letters) {
				column.parse = format.parse
			}
		}
		if column.parse == nil {
			return column, fmt.Errorf("the column %.40q may hold TTLs: name it ttl for seconds or durations such as 10m, "+
				"ttl_ms for milliseconds or expires for times, or remove it", name)
		}
	}
	return column, nil
}

// read returns when the key in a row expires, or zero if it is permanent.
func (c expiryColumn) read(row []string) (time.Time, error) {
	if c.index < 0 || c.index >= len(row) || strings.TrimSpace(row[c.index]) == "" {
		return time.Time{}, nil
	}

	at, err := c.parse(strings.TrimSpace(row[c.index]))
	switch {
	case errors.Is(err, line.ErrNoZone):
		return at, fmt.Errorf("invalid %s: %w, or name the column expires_utc", c.name, err)
	case err != nil:
		return at, fmt.Errorf("invalid %s: %w", c.name, err)
	}
	return at, nil
}

// ttlParser returns a parser for TTLs that start now. unit applies to bare numbers.
func ttlParser(unit string) func(string) (time.Time, error) {
	return func(text string) (time.Time, error) {
		withUnit := wholeNumberRE.ReplaceAllString(text, "${1}"+unit)
		if withUnit == "-1"+unit { // as Redis reports a permanent key
			return time.Time{}, nil
		}

		// Depending on the source, 0 means permanent or expired.
		ttl, err := duration.ParseWithUnit(withUnit)
		if err != nil || ttl == 0 {
			return time.Time{}, fmt.Errorf("%.40q is not a positive TTL of up to ten years, such as 3600, 90m or 7d: "+
				"leave the cell empty for a permanent key", text)
		}
		return time.Now().Add(ttl), nil
	}
}

func parseUTC(text string) (time.Time, error) {
	at, err := line.ParseExpiry(text)
	if errors.Is(err, line.ErrNoZone) {
		return line.ParseExpiry(text + "Z")
	}
	return at, err
}

// rejectExpiryFields checks an object in a format that has no TTLs, and whose unknown fields are otherwise ignored.
func rejectExpiryFields(raw json.RawMessage, format string) error {
	var fields map[string]json.RawMessage
	if err := json.Unmarshal(raw, &fields); err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		if expiryWordRE.MatchString(name) {
			return fmt.Errorf(`the field %.40q may hold a TTL, which the %s format does not have: `+
				`remove it, or write objects such as {"key":"a","text":"1","ttl_ms":60000}`, name, format)
		}
	}
	return nil
}
