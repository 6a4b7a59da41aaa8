package main

import (
	"testing"

	"github.com/ethereum/go-ethereum/common"
)

func (c *testChain) expectValidators(subject string, sites ...actor) {
	c.t.Helper()
	expect(c.t, subject, len(c.validators), len(sites))
	for _, site := range sites {
		expect(c.t, subject, c.validators[site.key()], true)
	}
}

func TestValidatorsFollowTheSites(t *testing.T) {
	c := newTestChain(t)
	c.vote(accountsOf(north, south, east, west), north)
	c.register(south, east)
	c.expectValidators("three of four run a node", north)
	c.register(west)
	c.expectValidators("four", north, south, east, west)

	replaced := accountsOf(south, east, west, fifth)
	c.vote(replaced, south, east, south)
	c.expectValidators("two votes", north, south, east, west)
	c.vote(replaced, west)
	c.expectValidators("during a replacement", south, east, west)
	c.register(fifth)
	rekeyed := actor{east.secret, newActor(9).node}
	c.register(rekeyed)
	c.expectValidators("after a new key", south, rekeyed, west, fifth)

	c.vote(accountsOf(south, east, west), south, rekeyed, west)
	c.expectValidators("three", west)
	c.vote(accountsOf(south, east), south, rekeyed)
	c.expectValidators("followers have no vote", west)
	c.vote(accountsOf(south), west)
	c.expectValidators("after a handover", south)
}

func TestVotesLapseWithEachChange(t *testing.T) {
	c, four := newTestChain(t), accountsOf(north, south, east, west)
	c.vote(four, north)
	c.register(south, east, west)
	c.vote(accountsOf(north), north)
	c.vote(four, south, east, west)
	c.vote(accountsOf(north), south, east)
	c.expectValidators("two current votes", north, south, east, west)
}

func TestChangesThatWouldStopTheChainAreRefused(t *testing.T) {
	c, most := newTestChain(t), []actor{}
	for seed := range 64 {
		most = append(most, newActor(seed))
	}
	c.vote(accountsOf(most...), north, north)
	expect(t, "no site with a node", c.call(north, north, "vote", accountsOf(south)), false)
	expect(t, "a site twice", c.call(north, north, "vote", accountsOf(north, north)), false)
	expect(t, "too many sites", c.call(north, north, "vote", accountsOf(append(most, newActor(64))...)), false)
	expect(t, "another site's key", c.call(south, north, "register", north.key()), false)
	expect(t, "a key before its owner", c.call(south, south, "register", east.key()), false)
	expect(t, "an empty key", c.call(north, north, "register", common.Hash{}), false)
	expect(t, "an outsider", c.call(newActor(64), north, "register", south.key()), false)
	c.expectValidators("unchanged", north)
}
