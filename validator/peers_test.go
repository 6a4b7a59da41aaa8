package main

import (
	"fmt"
	"math/bits"
	"testing"

	"github.com/cometbft/cometbft/p2p"
	"github.com/ethereum/go-ethereum/common"
)

// siteSet has one bit for each site.
type siteSet = uint64

// dialedBy returns the neighbors of each site.
func dialedBy(count int, silent siteSet) []siteSet {
	dialed := make([]siteSet, count)
	for me := range count {
		listed := map[p2p.ID]*peer{}
		for other := range count {
			if other != me {
				listed[p2p.ID(fmt.Sprint(other))] = &peer{Site: common.Address{byte(other)}, Silent: silent>>other&1 == 1}
			}
		}
		for _, neighbor := range neighbors(common.Address{byte(me)}, count, listed) {
			dialed[me] |= 1 << neighbor.Site[0]
		}
	}
	return dialed
}

func isConnected(dialed []siteSet, working siteSet) bool {
	reached := working & -working
	for before := siteSet(0); reached != before; {
		before = reached
		for site, others := range dialed {
			if reached>>site&1 == 1 {
				reached |= others & working
			}
		}
	}
	return reached == working
}

func TestNeighborsAreFewAndMutual(t *testing.T) {
	for count, want := range map[int]int{1: 0, 2: 1, 4: 3, 5: 4, 6: 4, 12: 4, 14: 6, 20: 8, 64: 22} {
		dialed := dialedBy(count, 0)
		for site, others := range dialed {
			expect(t, fmt.Sprint("neighbors among ", count), bits.OnesCount64(others), want)
			for other := range count {
				expect(t, "mutual", dialed[other]>>site&1, others>>other&1)
			}
		}
	}
}

func TestRingSurvivesEveryToleratedLossThatNobodyNotices(t *testing.T) {
	for count := 1; count <= 20; count++ {
		dialed, all := dialedBy(count, 0), siteSet(1)<<count-1
		for lost := range all {
			if bits.OnesCount64(lost) == (count-1)/3 && !isConnected(dialed, all&^lost) {
				t.Fatalf("%d sites are split by the loss of %b", count, lost)
			}
		}
	}
}

func TestRingClosesAroundSilentSites(t *testing.T) {
	const count, all = 10, siteSet(1)<<10 - 1
	for silent := range all {
		if !isConnected(dialedBy(count, silent), all&^silent) {
			t.Fatalf("the sites are split by the silence of %b", silent)
		}
	}
}
