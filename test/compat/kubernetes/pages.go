package main

import (
	"context"
	"maps"
	"net/http"
	"net/url"
	"time"
)

// readPages reads lists in pages, and checks that the pages add up to the list at the version of the first page.
func readPages(ctx context.Context, apiservers servers, r *report) {
	for round := 0; pause(ctx, time.Second); round++ {
		paged, first, ok := listInPages(ctx, apiservers[round%len(apiservers)], r)
		if !ok {
			continue
		}

		var unpaged list
		other := apiservers[(round+1)%len(apiservers)]
		status, text := other.getWithRetries(ctx, objectsPath+"?resourceVersionMatch=Exact&resourceVersion="+first.ResourceVersion, &unpaged)
		switch {
		case status == http.StatusOK && !maps.Equal(paged, unpaged.versions()):
			r.fail("the pages at version %s contain %v, but the whole list contains %v", first.ResourceVersion, paged, unpaged.versions())
		case status == http.StatusOK:
			r.count("lists in pages compared")
		case isOutcomeKnown(status):
			r.fail("a list at version %s got %d: %s", first.ResourceVersion, status, text)
		}
	}
}

// listInPages reads a list in pages. It returns the versions of the objects and the metadata of the first page.
func listInPages(ctx context.Context, s *apiserver, r *report) (paged map[string]int64, first metadata, ok bool) {
	paged = map[string]int64{}
	next := ""
	for {
		var page list
		status, text := s.getWithRetries(ctx, objectsPath+"?limit=7&continue="+url.QueryEscape(next), &page)
		if !isOutcomeKnown(status) {
			return nil, first, false // ctx has ended
		}
		if status != http.StatusOK {
			r.fail("a page got %d: %s", status, text)
			return nil, first, false
		}

		if next == "" {
			first = page.Metadata
		}
		for name, version := range page.versions() {
			if _, duplicate := paged[name]; duplicate {
				r.fail("%s is in two pages of version %s", name, first.ResourceVersion)
			}
			paged[name] = version
		}

		next = page.Metadata.Continue
		if next == "" {
			return paged, first, true
		}
	}
}
