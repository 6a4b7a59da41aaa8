/** An error that means that a model or its attestations failed verification. */
export class Rejection extends Error {}
